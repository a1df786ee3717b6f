//! Tests the creation of a data directory from a given state.

use crate::common;
use sdm_raft_store::Identity;
use sdm_raft_store::IdentityFile;
use sdm_raft_store::SeedError;
use sdm_raft_store::open;
use sdm_raft_store::seed_data_dir;
use sdm_state::State;
use sdm_test_member::Crash;
use sdm_test_member::SimulatedDisk;
use std::io;
use uuid::Uuid;

fn identity() -> Identity {
    Identity { epoch: 4, ..common::identity(7) }
}

fn state() -> State {
    let mut state = State::default();
    state.meta.cluster_id = Some(identity().cluster_id);
    state.meta.pool_id = identity().pool_id;
    state.meta.epoch = 4;
    state.meta.feature_level = sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
    state.meta.applied_index = 1_000_000;
    state
}

#[tokio::test]
async fn seeded_directory_survives_crash_and_opens_with_one_voter() {
    let machine = SimulatedDisk::new();
    seed_data_dir(&machine.start(), &identity(), "a:1", state()).await.expect("seeded");
    machine.crash(Crash::LoseUnsynced);
    let opened = open(&machine.start()).await.expect("opens");
    assert_eq!(opened.identity, identity());
    let view = opened.view.load();
    assert_eq!(view.state.hash(), state().hash());
    assert_eq!(view.applied.map(|id| (id.leader_id.term, id.index)), Some((1, 1_000_000)));
    assert_eq!(view.membership.membership().voter_ids().collect::<Vec<_>>(), [7]);
}

#[tokio::test]
async fn non_empty_directory_is_not_seeded() {
    let machine = SimulatedDisk::new();
    seed_data_dir(&machine.start(), &identity(), "a:1", state()).await.expect("seeded");
    let again = seed_data_dir(&machine.start(), &identity(), "a:1", state()).await;
    assert!(matches!(again, Err(SeedError::NotEmpty(_))), "{again:?}");
}

#[tokio::test]
async fn partly_seeded_directory_does_not_open() {
    let machine = SimulatedDisk::new();
    let disk = machine.start();
    // The log is written first, and the snapshot fails.
    machine.fail_files(io::ErrorKind::Other);
    seed_data_dir(&disk, &identity(), "a:1", state()).await.expect_err("no snapshot");
    machine.heal();
    let again = seed_data_dir(&machine.start(), &identity(), "a:1", state()).await;
    assert!(matches!(again, Err(SeedError::NotEmpty("it holds a log"))), "{again:?}");
    let other = Identity { incarnation: Uuid::from_u128(6), ..identity() };
    IdentityFile::of(&disk).write(&other).await.expect("written");
    assert!(open(&machine.start()).await.is_err(), "another member must not take the directory");
}

#[tokio::test]
async fn state_and_identity_of_different_clusters_are_refused() {
    let machine = SimulatedDisk::new();
    let other = Identity { epoch: 5, ..identity() };
    let refused = seed_data_dir(&machine.start(), &other, "a:1", state()).await;
    assert!(matches!(refused, Err(SeedError::Mismatch { .. })), "{refused:?}");
}
