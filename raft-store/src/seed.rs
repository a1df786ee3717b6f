//! Creates the data directory of a single-voter cluster from a given state, such as a backup. The caller makes the
//! state match the identity.
//!
//! The identity is written last. An interrupted directory therefore belongs to no member, and the owner recorded in its
//! log keeps other members from starting on it.

use crate::StateView;
use crate::disk::MemberDisk;
use crate::identity::Identity;
use crate::identity::IdentityError;
use crate::identity::IdentityFile;
use crate::log::RecoveryError;
use crate::log::empty_log_after;
use crate::log::recover;
use crate::snapshot::SnapshotDirectory;
use crate::snapshot::SnapshotError;
use crate::types::LeaderId;
use crate::types::LogId;
use crate::types::MemberNode;
use crate::types::Membership;
use crate::types::StoredMembership;
use crate::types::Vote;
use sdm_state::State;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// A seeded log ends in term 1, as if this member had been its leader. The first election is for term 2.
const TERM: u64 = 1;

/// Why a directory cannot be seeded.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// The directory contains a member's data.
    #[error("the data directory is not empty ({0}); pass a new or empty directory as --data-dir")]
    NotEmpty(&'static str),
    /// State and identity are of different clusters.
    #[error("the state belongs to cluster {state}, but the identity belongs to cluster {identity}")]
    Mismatch {
        /// Cluster and epoch of the state.
        state: String,
        /// Cluster and epoch of the identity.
        identity: String,
    },
    /// The identity cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The existing log cannot be read.
    #[error(transparent)]
    Log(#[from] RecoveryError),
    /// The existing snapshots cannot be read.
    #[error("cannot read the snapshots in the data directory: {0}; pass a new or empty directory as --data-dir")]
    Snapshots(#[from] SnapshotError),
    /// A disk operation failed.
    #[error("cannot write the data directory: {0}; check its disk (space, dmesg), remove the directory, and retry")]
    Io(#[from] io::Error),
}

/// Writes `state` as a snapshot, an empty log after it, and the identity. The member is the only voter, at `address`.
/// The directory is durable on return.
///
/// The caller must add the member's row to `state.members`.
///
/// # Errors
/// Fails if the directory is not empty, the state does not match the identity, or I/O fails. After an error, no member
/// can use the directory.
pub async fn seed_data_dir(
    disk: &MemberDisk,
    identity: &Identity,
    address: &str,
    state: State,
) -> Result<SeededDataDir, SeedError> {
    refuse_mismatch(identity, &state)?;
    if IdentityFile::of(disk).read().await?.is_some() {
        return Err(SeedError::NotEmpty("it holds a member's identity"));
    }
    let snapshots = empty_parts(disk, identity.owner()).await?;

    let leader_id = LeaderId { term: TERM, node_id: identity.node_id };
    let last = LogId { leader_id, index: state.applied_index() };
    let vote = Vote { leader_id, committed: false };
    disk.log.commit(empty_log_after(&identity.owner(), &last, &vote)).await?;

    let node = MemberNode { name: identity.name.clone(), address: address.to_owned() };
    let voters = vec![BTreeSet::from([identity.node_id])];
    let membership = Membership::new(voters, BTreeMap::from([(identity.node_id, node)])).map_err(io::Error::other)?;
    let membership = StoredMembership::new(Some(last), membership);
    let file = snapshots.build(Arc::new(StateView { applied: Some(last), state, membership })).await?;
    IdentityFile::of(disk).write(identity).await?;
    Ok(SeededDataDir { snapshot_bytes: file.length() })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeededDataDir {
    /// Length of the snapshot.
    pub snapshot_bytes: u64,
}

fn refuse_mismatch(identity: &Identity, state: &State) -> Result<(), SeedError> {
    let same = state.meta.cluster_id == Some(identity.cluster_id)
        && state.meta.pool_id == identity.pool_id
        && state.meta.epoch == identity.epoch;
    if same {
        return Ok(());
    }
    Err(SeedError::Mismatch {
        state: format!("{} in epoch {}", state.cluster_id(), state.meta.epoch),
        identity: format!("{} in epoch {}", identity.cluster_id, identity.epoch),
    })
}

/// Opens the snapshots directory. Fails unless both it and the log are empty.
async fn empty_parts(disk: &MemberDisk, owner: String) -> Result<SnapshotDirectory, SeedError> {
    let reading = disk.clone();
    let look = move || {
        if !reading.snapshots.names()?.is_empty() {
            return Err(SeedError::NotEmpty("it holds snapshots"));
        }
        match recover(reading.log.as_ref(), &owner) {
            Ok(found) if found.is_new() => {}
            Ok(_) | Err(RecoveryError::Owner { .. }) => return Err(SeedError::NotEmpty("it holds a log")),
            Err(error) => return Err(error.into()),
        }
        Ok(SnapshotDirectory::open(&reading)?.0)
    };
    disk.blocking(move || Ok(look())).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Crash;
    use crate::disk::SimulatedDisk;
    use crate::open::open;
    use sdm_proto::ids::ClusterId;
    use sdm_proto::ids::PoolId;
    use uuid::Uuid;

    fn identity() -> Identity {
        Identity {
            cluster_id: ClusterId::from_uuid(Uuid::from_u128(1)),
            pool_id: PoolId::from_uuid(Uuid::from_u128(2)),
            epoch: 4,
            node_id: 7,
            name: "alpha".to_owned(),
            incarnation: Uuid::from_u128(5),
        }
    }

    fn state() -> State {
        let mut state = State::default();
        state.meta.cluster_id = Some(identity().cluster_id);
        state.meta.pool_id = identity().pool_id;
        state.meta.epoch = 4;
        state.meta.feature_level = sdm_state::tables::members::FEATURE_LEVEL_MAX;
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
        assert_eq!(view.applied.map(|id| (id.leader_id.term, id.index)), Some((TERM, 1_000_000)));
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
        let last = LogId { leader_id: LeaderId { term: TERM, node_id: 7 }, index: 9 };
        let vote = Vote { leader_id: last.leader_id, committed: false };
        disk.log.commit(empty_log_after(&identity().owner(), &last, &vote)).await.expect("written");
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
}
