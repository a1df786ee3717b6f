//! Deletes a whole domain that holds no published placement.
//!
//! A missing domain directory does not prove that the domain is gone: its storage may be unmounted. So either the
//! domain's mark must match, or the deletion's temporary name must show that an earlier run saw the domain. That empty dot
//! directory stays until the cluster has recorded the deletion; a second order then removes it.

use crate::domain::error::Optional;
use crate::domain::file::placement::delete::unlink_counted;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::Entry;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::DeletionReport;
use sdm_host_io::order::FormatDomain;

use crate::domain::DomainError;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;
use crate::domain::file::open::open_path;
use crate::domain::file::open::require_mounting;

/// The depth limit for deletion. A domain has three levels, and files of other programs are rarely deeper.
const DEPTH_MAX: usize = 16;

/// The number of entries that a refusal lists.
const EXAMPLES_MAX: usize = 4;

/// Renames the domain to the temporary name and deletes its files. The empty directory is removed only if `order.emptied` is
/// set. Idempotent.
///
/// # Errors
/// Changes nothing if the domain is missing, has another owner, or holds published names without
/// `order.unknown_names_too`. Also fails if the storage fails.
pub async fn format_domain<S: Storage>(storage: &S, order: &FormatDomain) -> Result<DeletionReport, DomainError> {
    let staged = EntryPath::root().join(order.temporary_name.parse::<TemporaryName>()?.as_str())?;
    let published = EntryPath::root().join(&order.domain.domain.to_string())?;
    let path = open_path(storage, order.domain.path()).await?;
    require_mounting(&path, order.domain.path(), order.domain.requires_mount()).await?;
    let mut report = DeletionReport::default();
    // An interrupted run may already have renamed the domain.
    let begun = path.stat(&staged).await?.is_some();
    empty_tree(&path, &staged, &mut report).await?;
    if path.stat(&published).await?.is_some() {
        let domain = FileDomain::open(storage, &order.domain).await?;
        if !order.unknown_names_too {
            refuse_unknown(&domain).await?;
        }
        // If it is missing, it was renamed by a retransmission of this very call.
        path.rename(&published, &staged).await.optional()?;
        path.sync_directory(&EntryPath::root()).await?;
        empty_tree(&path, &staged, &mut report).await?;
    } else if !begun && !order.emptied {
        let path = order.domain.path().to_owned();
        let domain = order.domain.domain;
        return Err(DomainError::DomainMissing { path, domain });
    }
    if order.emptied {
        remove_empty(&path, &staged).await?;
    }
    path.sync_directory(&EntryPath::root()).await?;
    Ok(report)
}

/// The catalog has no disk in a domain that is being deleted, so any published name belongs to another owner. Only dot
/// names may be deleted.
async fn refuse_unknown<D: DomainDriver>(domain: &FileDomain<D>) -> Result<(), DomainError> {
    let is_rest = |entry: &Entry| entry.kind == EntryKind::Directory && entry.name.parse::<TemporaryName>().is_ok();
    let names = domain.driver().list(&images()).await?;
    let unknown: Vec<String> = names.into_iter().filter(|entry| !is_rest(entry)).map(|entry| entry.name).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let examples: Vec<String> = unknown.iter().take(EXAMPLES_MAX).map(|name| name.escape_debug().to_string()).collect();
    Err(DomainError::UnknownNames { count: unknown.len() as u64, examples: examples.join("`, `") })
}

/// Empties a directory recursively, if it exists. Symbolic links are not followed.
async fn empty_tree<D: DomainDriver>(
    driver: &D,
    top: &EntryPath,
    report: &mut DeletionReport,
) -> Result<(), DomainError> {
    if driver.stat(top).await?.is_none() {
        return Ok(());
    }
    // Each directory is visited twice: to list it, and then to remove it.
    let mut directories = vec![(top.clone(), Seen::No)];
    while let Some((directory, seen)) = directories.pop() {
        if seen == Seen::Yes {
            if directory != *top {
                remove_empty(driver, &directory).await?;
            }
            continue;
        }
        if directory.as_str().split('/').count() > DEPTH_MAX {
            return Err(DomainError::UnexpectedEntry { entry: directory.to_string(), kind: EntryKind::Directory });
        }
        directories.push((directory.clone(), Seen::Yes));
        for entry in driver.list(&directory).await? {
            let path = directory.join(&entry.name)?;
            if entry.kind == EntryKind::Directory {
                directories.push((path, Seen::No));
                continue;
            }
            unlink_counted(driver, &path, report).await?;
        }
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seen {
    No,
    Yes,
}

async fn remove_empty<D: DomainDriver>(driver: &D, directory: &EntryPath) -> Result<(), DomainError> {
    match driver.remove_directory(directory).await {
        Err(error) if error.is(StorageErrorKind::NotFound) => Ok(()),
        // The NFS client keeps files that are still open under `.nfs` names.
        Err(error) if error.is(StorageErrorKind::NotEmpty) => {
            let left = driver.list(directory).await?.into_iter().find(|entry| entry.name.starts_with(".nfs"));
            match left {
                Some(left) => Err(DomainError::StillOpen { entry: format!("{directory}/{}", left.name) }),
                None => Err(error.into()),
            }
        }
        answer => Ok(answer?),
    }
}
