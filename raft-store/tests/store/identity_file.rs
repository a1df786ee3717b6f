//! Tests that the identity file is written durably and atomically.

use crate::common::identity;
use sdm_raft_store::Identity;
use sdm_raft_store::IdentityFile;
use sdm_test_member::Crash;
use sdm_test_member::SimulatedDisk;
use std::io;

#[tokio::test]
async fn a_written_identity_survives_a_crash() {
    let machine = SimulatedDisk::new();
    let file = IdentityFile::of(&machine.start());
    assert_eq!(file.read().await.expect("readable"), None);
    file.write(&identity(4)).await.expect("written");
    machine.crash(Crash::LoseUnsynced);
    let file = IdentityFile::of(&machine.start());
    assert_eq!(file.read().await.expect("readable"), Some(identity(4)));
}

#[tokio::test]
async fn failed_sync_keeps_old_identity() {
    let machine = SimulatedDisk::new();
    let file = IdentityFile::of(&machine.start());
    file.write(&identity(4)).await.expect("written");
    machine.fail_syncs(io::ErrorKind::Other);
    let changed = Identity { epoch: 9, ..identity(4) };
    assert!(file.write(&changed).await.is_err());
    machine.crash(Crash::LoseUnsynced);
    let file = IdentityFile::of(&machine.start());
    assert_eq!(file.read().await.expect("readable"), Some(identity(4)));
}
