//! Deletes what one token created: first the temporary name, then the published name.
//!
//! A late writer with that token may still publish meanwhile. Its rename comes either before the first step, and then
//! the second step finds the published name, or after it, and then the rename fails. Each directory is renamed to the
//! deletion's own temporary name before anything is unlinked, so a partly deleted placement is never visible. A full
//! file system can refuse the new name. The directory is then emptied under its own name, and its mark goes last.
//!
//! A directory is deleted completely or not at all. It stays if a process uses one of its volumes, or if it holds a
//! volume that the order does not list: that volume may be a newer leaf that needs the other files.

use sdm_host_io::driver::Access;
use sdm_proto::order::MANIFEST_FILE;
use std::collections::BTreeSet;

use uuid::Uuid;

use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::DeletePlacement;
use sdm_host_io::order::DeletionReport;

use super::attempt::read_mark;
use super::attempt::require_origin;
use super::stable_names::StableNames;
use crate::domain::DomainError;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;

/// How many unknown volumes a refusal names.
const VOLUMES_NAMED_MAX: usize = 4;

/// Deletes the placement. Idempotent.
///
/// # Errors
/// A directory's mark names another token, or the directory holds an unknown file or a volume in use (nothing is
/// deleted then); a deleted file is still open on an NFS client; or the storage fails.
pub async fn delete_placement<D: DomainDriver>(
    domain: &FileDomain<D>,
    order: &DeletePlacement,
) -> Result<DeletionReport, DomainError> {
    let dot = domain.image(order.temporary_name.parse::<TemporaryName>()?.as_str())?;
    let staged = domain.image(order.deletion_name.parse::<TemporaryName>()?.as_str())?;
    let published = order.placement.map(|placement| domain.placement(placement)).transpose()?;
    let mut report = DeletionReport::default();
    // Remove what an interrupted run of this deletion already renamed.
    remove_directory(domain, &staged, order, &mut report).await?;
    let directories = [Some((dot, Evidence::TheName)), published.map(|directory| (directory, Evidence::TheMark))];
    for (directory, evidence) in directories.into_iter().flatten() {
        if verify_directory(domain, &directory, evidence, order).await? {
            let moved = move_for_deletion(domain.driver(), &directory, &staged).await?;
            remove_directory(domain, moved, order, &mut report).await?;
        }
    }
    // Only a placement that was in the catalog has volumes. If its directory was lost, its stable names are still there.
    if report.files == 0
        && !order.volumes.is_empty()
        && let Some(placement) = order.placement
        && let Some(stable_names) = StableNames::search(domain, placement).await?
    {
        stable_names.remove().await?;
    }
    domain.driver().sync_directory(&images()).await?;
    Ok(report)
}

/// The proof that a directory belongs to the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A temporary name is derived from its token; a mark, if one is there yet, must agree.
    TheName,
    /// A published directory always has a mark.
    TheMark,
}

/// Verifies that the order may delete the directory. Returns `false` if it does not exist.
async fn verify_directory<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: &EntryPath,
    evidence: Evidence,
    order: &DeletePlacement,
) -> Result<bool, DomainError> {
    let driver = domain.driver();
    let Some(found) = driver.stat(directory).await? else { return Ok(false) };
    if found.kind != EntryKind::Directory {
        return Err(DomainError::UnexpectedEntry { entry: directory.to_string(), kind: found.kind });
    }
    let names = refuse_unknown(driver, directory).await?;
    // A deletion on a full file system was interrupted before its last step.
    if names.is_empty() {
        return Ok(true);
    }
    match read_mark(domain, directory).await {
        Ok(Some(mark)) => {
            require_origin(directory, &mark, order.placement.unwrap_or(mark.placement), &order.token)?;
            // A temporary directory was never acknowledged, whichever transaction has built it.
            if let (Evidence::TheMark, Some(transaction)) = (evidence, &order.transaction) {
                mark.require_transaction(transaction)?;
            }
            let marked: Vec<Uuid> = mark.volumes.iter().map(|report| report.volume).collect();
            refuse_unknown_volumes(directory, &names, if order.volumes.is_empty() { &marked } else { &order.volumes })?;
        }
        // The directory is gone or has no valid mark yet.
        Ok(None) | Err(DomainError::Corrupt { .. }) if evidence == Evidence::TheName => {}
        Err(error) if evidence == Evidence::TheName && error.is_storage(StorageErrorKind::NotFound) => {}
        Ok(None) => return Ok(false),
        Err(DomainError::Corrupt { reason, .. }) => return Err(mismatch(directory, &order.token, reason)),
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
            return Err(mismatch(directory, &order.token, format!("no `{MARK}` file")));
        }
        Err(error) => return Err(error),
    }
    // Before the rename, so that a running guest keeps its paths.
    refuse_in_use(driver, directory, &names, order).await?;
    Ok(true)
}

/// Renames a verified directory to the deletion's temporary name, if that needs no space. Returns its name afterwards.
async fn move_for_deletion<'p, D: DomainDriver>(
    driver: &D,
    directory: &'p EntryPath,
    staged: &'p EntryPath,
) -> Result<&'p EntryPath, DomainError> {
    match driver.rename(directory, staged).await {
        Err(error) if matches!(error.kind, StorageErrorKind::NoSpace | StorageErrorKind::Quota) => {
            return Ok(directory);
        }
        // If it is missing, it was published or removed in the meantime, or renamed by a retransmission of this very call.
        renamed => renamed.optional()?,
    };
    driver.sync_directory(&images()).await?;
    Ok(staged)
}

fn refuse_unknown_volumes(directory: &EntryPath, names: &[String], known: &[Uuid]) -> Result<(), DomainError> {
    let unknown: BTreeSet<Uuid> =
        names.iter().filter_map(|name| volume_of(name)).filter(|id| !known.contains(id)).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let named: Vec<String> = unknown.iter().take(VOLUMES_NAMED_MAX).map(Uuid::to_string).collect();
    Err(DomainError::UnknownVolumes { entry: directory.to_string(), volumes: named.join(", ") })
}

/// Refuses if a process holds QEMU's image locks on a volume, unless the file lives on under another name.
///
/// Locks belong to the inode, so a guest that uses a template or a frozen layer through another placement holds them
/// here too. The link count alone does not prove that the file survives, because the other link may be garbage that is
/// being deleted right now. So the volume must also be live, where the order tells.
async fn refuse_in_use<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    names: &[String],
    order: &DeletePlacement,
) -> Result<(), DomainError> {
    for name in names.iter().filter(|name| PlacementFile::of(name) == Some(PlacementFile::Volume)) {
        let path = directory.join(name)?;
        let Some(file) = driver.open(&path, OpenHow::READ).await.optional()? else { continue };
        let is_live = order.volumes.is_empty() || volume_of(name).is_some_and(|id| order.live_volumes.contains(&id));
        if !is_live || file.stat()?.links < 2 {
            open_without_delegations(driver, &path).await?.unwrap_or(file).require_unused(ImageUsers::All)?;
        }
    }
    Ok(())
}

/// Opens a volume for writing, if that is allowed. An NFS 4 server then recalls all read delegations, under which clients
/// take and test locks without telling it.
async fn open_without_delegations<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
) -> Result<Option<D::File>, DomainError> {
    match driver.open(path, OpenHow { access: Access::Change, ..OpenHow::READ }).await {
        Err(error) if error.is(StorageErrorKind::AccessDenied) => Ok(None),
        opened => Ok(opened.optional()?),
    }
}

fn mismatch(directory: &EntryPath, token: &str, found: String) -> DomainError {
    DomainError::EvidenceMismatch { entry: directory.to_string(), expected: token.to_owned(), found }
}

/// Removes a verified directory and its files, if it exists.
async fn remove_directory<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: &EntryPath,
    order: &DeletePlacement,
    report: &mut DeletionReport,
) -> Result<(), DomainError> {
    let driver = domain.driver();
    if driver.stat(directory).await?.is_none() {
        return Ok(());
    }
    // Again, because a guest may have started between the first test and the rename. None can start now.
    let names = refuse_unknown(driver, directory).await?;
    refuse_in_use(driver, directory, &names, order).await?;
    let has_manifest = names.iter().any(|name| name == MANIFEST_FILE);
    if has_manifest
        && let Some(placement) = order.placement
        && let Some(stable_names) = StableNames::read(domain, placement, directory).await?
    {
        stable_names.remove().await?;
    }
    let removed = remove_contents(driver, directory).await?;
    report.files = report.files.saturating_add(removed.files);
    report.freed_bytes = report.freed_bytes.saturating_add(removed.freed_bytes);
    match driver.remove_directory(directory).await {
        Err(error) if error.is(StorageErrorKind::NotFound) => Ok(()),
        // The NFS client keeps files that are still open under `.nfs` names.
        Err(error) if error.is(StorageErrorKind::NotEmpty) => {
            refuse_unknown(driver, directory).await?;
            Err(error.into())
        }
        answer => Ok(answer?),
    }
}

/// Checks every name before anything is deleted.
async fn refuse_unknown<D: DomainDriver>(driver: &D, directory: &EntryPath) -> Result<Vec<String>, DomainError> {
    let mut names = Vec::new();
    for found in driver.list(directory).await? {
        let entry = format!("{directory}/{}", found.name);
        match (found.kind, PlacementFile::of(&found.name)) {
            (EntryKind::File, Some(PlacementFile::StillOpen)) => return Err(DomainError::StillOpen { entry }),
            (EntryKind::File, Some(_)) => names.push(found.name),
            (kind, _) => return Err(DomainError::UnexpectedEntry { entry, kind }),
        }
    }
    Ok(names)
}

/// Unlinks the files of a verified directory. It never truncates, so other hard links keep their data.
pub(crate) async fn remove_contents<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
) -> Result<DeletionReport, DomainError> {
    let mut report = DeletionReport::default();
    let mut names = refuse_unknown(driver, directory).await?;
    // A retry needs the mark if the directory still has its published name.
    names.sort_by_key(|name| name == MARK);
    for name in names {
        unlink_counted(driver, &directory.join(&name)?, &mut report).await?;
    }
    Ok(report)
}

/// Unlinks a file if it exists, and adds it to the report.
pub(crate) async fn unlink_counted<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
    report: &mut DeletionReport,
) -> Result<(), DomainError> {
    let found = driver.stat(path).await?;
    if driver.unlink(path).await.optional()?.is_some() {
        let freed_bytes = found.filter(|found| found.links == 1).map_or(0, |only| only.allocated_bytes);
        report.files = report.files.saturating_add(1);
        report.freed_bytes = report.freed_bytes.saturating_add(freed_bytes);
    }
    Ok(())
}
