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
