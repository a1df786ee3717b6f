//! Tests which features a domain's storage has.
//!
//! The tests use a file in `dom_md` that is unlinked before anything is written to it. A probe that is killed can
//! therefore leave only empty files, and a later probe removes them.

use sdm_proto::ownership::Ownership;
use sdm_proto::storage::StorageProbe;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::driver::chain;
use sdm_proto::location::DomainRoot;

use crate::domain::DomainError;
use crate::domain::file::FILE_MODE;
use crate::domain::file::formats::names::DOMAIN_METADATA;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::open_path;

const PREFIX: &str = ".sdm-probe-";

/// A multiple of every file system's block, so that it can be reflinked.
const BLOCK_BYTES: u64 = 128 << 10;

/// Large enough for file systems that track holes in large records.
const FILE_BYTES: u64 = 4 << 20;

/// An older file belongs to no running probe, because a probe needs its names only for a few calls.
const LEFTOVER_AGE_NS: u64 = 60_000_000_000;

/// Runs every test that the storage allows. On a read-only or full file system, some features stay unknown. Also
/// returns the difference between the domain's owner and its path's, if it matters.
pub async fn probe_storage<S: Storage>(
    storage: &S,
    root: &DomainRoot,
) -> Result<(StorageProbe, Option<String>), DomainError> {
    let domain = FileDomain::open(storage, root).await?;
    let mut probe = StorageProbe { mount: domain.mount().await?, ..StorageProbe::default() };
    let driver = domain.driver();
    let dom_md = EntryPath::root().join("dom_md")?;
    if let Err(error) = test_new_file(driver, &dom_md, &mut probe).await {
        probe.incomplete = chain(&error);
        if let Err(error) = test_existing_files(driver, &dom_md, &mut probe).await {
            tracing::debug!(%error, "cannot probe the storage with the domain's own files");
        }
    }
    Ok((probe, owner_mismatch(storage, &domain).await))
}

/// Describes a domain that does not have the owner of its path, as after a worker could not give files to that owner.
async fn owner_mismatch<S: Storage, D: DomainDriver>(storage: &S, domain: &FileDomain<D>) -> Option<String> {
    let path = domain.root().path();
    let wanted = open_path(storage, path).await.ok()?.stat(&EntryPath::root()).await.ok()??.ownership;
    let found = domain.driver().ownership()?.files;
    // A shared group is enough for access, and root needs no permission.
    let is_met = if wanted.gid == 0 { [0, found.uid].contains(&wanted.uid) } else { found.gid == wanted.gid };
    (!is_met).then(|| {
        let Ownership { uid, gid, .. } = found;
        format!("the domain belongs to {uid}:{gid}, but {} belongs to {}:{}", path.display(), wanted.uid, wanted.gid)
    })
}

async fn test_new_file<D: DomainDriver>(
    driver: &D,
    dom_md: &EntryPath,
    probe: &mut StorageProbe,
) -> Result<(), DomainError> {
    let name = format!("{PREFIX}{:016x}", rand::random::<u64>());
    let path = dom_md.join(&name)?;
    let link = dom_md.join(&format!("{name}.link"))?;
    let file = driver.open(&path, OpenHow::create(FILE_MODE)).await?;
    let linked = driver.link(&path, &link).await;
    // A retransmitted link can report an error although it succeeded.
    let is_linked = driver.stat(&link).await.map(|found| found.is_some());
    let link_removed = if matches!(is_linked, Ok(false)) { Ok(()) } else { remove(driver, &link).await };
    remove(driver, &path).await?;
    link_removed?;
    probe.hard_links = if is_linked? { Some(true) } else { is_supported(linked)? };
    remove_leftovers(driver, dom_md, file.stat()?.modified).await?;

    probe.locks = is_supported(file.lock_as_writer())?;
    file.extend_to(FILE_BYTES)?;
    file.sync()?;
    probe.hole_map = Some(file.next_data(0)?.is_none());
    probe.fallocate = match file.grow(0..BLOCK_BYTES) {
        // A file system without the call refuses it before it looks for space.
        Err(error) if is_full(&error) => Some(true),
        grown => Some(grown?),
    };
    file.write_at(&vec![1; BLOCK_BYTES as usize], 0)?;
    file.sync()?;
    probe.reflink = Some(file.clone_from(&file, 0, BLOCK_BYTES, BLOCK_BYTES)?);
    Ok(())
}

/// Runs the tests that need no write.
async fn test_existing_files<D: DomainDriver>(
    driver: &D,
    dom_md: &EntryPath,
    probe: &mut StorageProbe,
) -> Result<(), DomainError> {
    if probe.locks.is_none() {
        let metadata = driver.open(&dom_md.join(DOMAIN_METADATA)?, OpenHow::READ).await?;
        probe.locks = is_supported(metadata.lock_against_writers())?;
    }
    if probe.hole_map.is_none() {
        // The mailbox is sparse, unless oVirt has filled it.
        let inbox = driver.open(&dom_md.join("inbox")?, OpenHow::READ).await?;
        let stat = inbox.stat()?;
        if stat.allocated_bytes < stat.bytes {
            probe.hole_map = Some(inbox.next_data(0)? != Some(0..stat.bytes));
        }
    }
    Ok(())
}

/// Interprets the result of a link or a lock. An error that says nothing about the feature stays an error.
fn is_supported(result: Result<(), StorageError>) -> Result<Option<bool>, StorageError> {
    let Err(error) = result else { return Ok(Some(true)) };
    match error.source.raw_os_error() {
        Some(libc::EPERM | libc::EOPNOTSUPP | libc::ENOSYS | libc::ENOLCK | libc::EMLINK | libc::EXDEV) => {
            Ok(Some(false))
        }
        _ => Err(error),
    }
}

fn is_full(error: &StorageError) -> bool {
    error.is(StorageErrorKind::NoSpace) || error.is(StorageErrorKind::Quota)
}

async fn remove<D: DomainDriver>(driver: &D, path: &EntryPath) -> Result<(), StorageError> {
    match driver.unlink(path).await {
        Err(error) if error.is(StorageErrorKind::NotFound) => Ok(()),
        removed => removed,
    }
}

/// `now_ns` is the time of a new file, so that only the storage's own clock is compared.
async fn remove_leftovers<D: DomainDriver>(driver: &D, dom_md: &EntryPath, now_ns: u64) -> Result<(), DomainError> {
    for entry in driver.list(dom_md).await?.iter().filter(|entry| entry.name.starts_with(PREFIX)) {
        let path = dom_md.join(&entry.name)?;
        let found = driver.stat(&path).await?;
        if found.is_some_and(|found| found.bytes == 0 && now_ns.saturating_sub(found.modified) > LEFTOVER_AGE_NS) {
            remove(driver, &path).await?;
        }
    }
    Ok(())
}
