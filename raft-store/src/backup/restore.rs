//! Creates the first member of a new cluster from a backup.

use super::check::Backup;
use crate::disk::MemberDisk;
use crate::disk::OpenDataDirError;
use crate::identity::Identity;
use crate::seed::SeedError;
use crate::seed::seed_data_dir;
use sdm_proto::ids::ClusterId;
use sdm_proto::names::Name;
use sdm_state::RestoreAs;
use sdm_state::command::AddMember;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

/// What mkfs leaves in the root of a fresh ext4.
const LOST_AND_FOUND: &str = "lost+found";

/// The identity of the new cluster and its first member.
#[derive(Clone, Debug)]
pub struct RestorePlan {
    /// Must be a new random value.
    pub cluster_id: ClusterId,
    /// Must be a new random value.
    pub incarnation: Uuid,
    pub name: Name,
    /// The address at which peers reach the member.
    pub address: String,
    pub sdm_version: String,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("the directory {} is not empty (found {found})", dir.display())]
    NotEmpty {
        dir: PathBuf,
        /// The first entry found in the directory.
        found: String,
    },
    #[error("cannot list {}: {source}", dir.display())]
    List { dir: PathBuf, source: io::Error },
    #[error(transparent)]
    Folder(#[from] OpenDataDirError),
    #[error(transparent)]
    Seed(#[from] SeedError),
}

/// The directory of a restored cluster's first member.
#[derive(Clone, Debug)]
pub struct RestoredDataDir {
    pub identity: Identity,
    /// The log continues after this index.
    pub index: u64,
}

/// Creates the data directory of the only voter of a new, suspended cluster. The directory must be empty. It is durable
/// on return; after an error, no member can use it.
pub async fn restore_backup(backup: Backup, dir: &Path, plan: RestorePlan) -> Result<RestoredDataDir, RestoreError> {
    refuse_content(dir)?;
    let disk = MemberDisk::open(dir).await?;
    let restored = restore_on(backup, &disk, plan).await?;
    let closed = disk.closed();
    drop(disk);
    closed.wait().await;
    Ok(restored)
}

/// Like [`restore_backup`], but on an empty disk that is already open.
pub async fn restore_on(backup: Backup, disk: &MemberDisk, plan: RestorePlan) -> Result<RestoredDataDir, RestoreError> {
    let index = backup.header.index;
    // Member ids are log indexes. This one is unused: it is beyond the backup, and the new cluster's entry at this
    // index is its leader's blank entry.
    let member_id = index.saturating_add(1);
    let member = AddMember {
        name: plan.name.clone(),
        address: plan.address.clone(),
        incarnation: plan.incarnation.to_string(),
        version: plan.sdm_version,
        feature_level_max: FEATURE_LEVEL_MAX,
    };
    let state = backup.state.restored(RestoreAs { cluster_id: plan.cluster_id, member, member_id, index });
    let identity = Identity {
        cluster_id: plan.cluster_id,
        pool_id: state.meta.pool_id,
        epoch: state.meta.epoch,
        node_id: member_id,
        name: plan.name.to_string(),
        incarnation: plan.incarnation,
    };
    seed_data_dir(disk, &identity, &plan.address, state).await?;
    Ok(RestoredDataDir { identity, index })
}

fn refuse_content(dir: &Path) -> Result<(), RestoreError> {
    let failed = |source| RestoreError::List { dir: dir.to_owned(), source };
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let found = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if found != LOST_AND_FOUND {
            return Err(RestoreError::NotEmpty { dir: dir.to_owned(), found });
        }
    }
    Ok(())
}
