//! Initializes a domain's lease files. This needs no sanlock daemon.
//!
//! A host may hold a lease in an initialized file, so such a file is never written or replaced, however late a call
//! takes effect. Files are staged in `dom_md`, which keeps unknown names out of image directories.

use uuid::Uuid;

use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::EntryPath;
use crate::driver::OpenHow;
use crate::driver::StorageError;
use crate::driver::StorageErrorKind;
use crate::lease::format;
use crate::lease::format::Geometry;
use crate::lease::format::LeaseFile;

use super::Domain;
use super::DomainError;
use super::FILE_MODE;
use super::atomic_replace::clear;
use super::atomic_replace::is_staging_name;
use super::atomic_replace::staging_name;
use super::small_file::remove;

/// The lockspace's file in `dom_md`.
const IDS: &str = "ids";

/// The names and contents of the lease files in `dom_md`. `ids` is last, because it shows that all are initialized.
pub(super) fn domain_files(geometry: Geometry, domain: Uuid, io_timeout_s: u16) -> [(&'static str, LeaseFile); 3] {
    [
        ("leases", format::domain_lease(geometry, domain)),
        ("xleases", format::external_leases(geometry, domain)),
        (IDS, format::lockspace(geometry, domain, io_timeout_s)),
    ]
}

/// Durably initializes each of `ids`, `leases` and `xleases` that is missing or empty. Idempotent.
pub async fn ensure_domain_leases<D: DomainDriver>(
    domain: &Domain<D>,
    io_timeout_s: u16,
    attempt: &str,
) -> Result<(), DomainError> {
    let dom_md = EntryPath::parse("dom_md")?;
    for (name, content) in domain_files(domain.geometry()?, domain.root().domain, io_timeout_s) {
        initialize(domain.driver(), &dom_md, name, &content, attempt).await?;
        domain.driver().sync_directory(&dom_md).await?;
    }
    Ok(())
}

/// Durably initializes a volume's `.lease` in a published placement, if it is missing or empty. Idempotent.
pub async fn ensure_volume_lease<D: DomainDriver>(
    domain: &Domain<D>,
    placement: Uuid,
    volume: Uuid,
    attempt: &str,
) -> Result<(), DomainError> {
    let directory = domain.image(&placement.to_string())?;
    let content = format::volume_lease(domain.geometry()?, domain.root().domain, volume);
    initialize(domain.driver(), &directory, &lease_name(volume), &content, attempt).await?;
    Ok(domain.driver().sync_directory(&directory).await?)
}

pub(super) fn lease_name(volume: Uuid) -> String {
    format!("{volume}.lease")
}

impl<D: DomainDriver> Domain<D> {
    /// Whether the lockspace is initialized. Each new volume then gets a `.lease`.
    pub async fn has_leases(&self) -> Result<bool, DomainError> {
        Ok(self.driver().stat(&EntryPath::parse("dom_md")?.join(IDS)?).await?.is_some_and(|ids| ids.bytes > 0))
    }
}

/// Creates a sparse lease file. The caller syncs it, and its directory.
pub(super) async fn write_lease<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
    content: &LeaseFile,
) -> Result<D::File, StorageError> {
    let file = driver.open(path, OpenHow::create(FILE_MODE)).await?;
    file.extend_to(content.file_bytes)?;
    file.write_at(&content.data, content.offset)?;
    file.begin_sync();
    Ok(file)
}

async fn initialize<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    name: &str,
    content: &LeaseFile,
    attempt: &str,
) -> Result<(), DomainError> {
    let target = directory.join(name)?;
    let found = size(driver, &target).await?;
    if found.is_some_and(|bytes| bytes > 0) {
        return Ok(());
    }
    let (dom_md, own) = (EntryPath::parse("dom_md")?, staging_name(name, attempt)?);
    let staged = dom_md.join(&own)?;
    remove(driver, &staged).await?;
    write_lease(driver, &staged, content).await?.sync()?;
    if found.is_none() {
        match driver.link(&staged, &target).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
            linked => linked?,
        }
    } else {
        // Only a rename replaces the empty file. Each attempt stages its file, removes those of the others, and then
        // checks again. So of two attempts, at least one has lost its file or sees the result of the other.
        clear(driver, &dom_md, |other| other != own && is_staging_name(other, name)).await?;
        if size(driver, &target).await? == Some(0) {
            driver.rename(&staged, &target).await?;
        }
    }
    Ok(remove(driver, &staged).await?)
}

/// Opens the file, because an NFS client may answer `stat` from its cache.
async fn size<D: DomainDriver>(driver: &D, path: &EntryPath) -> Result<Option<u64>, StorageError> {
    match driver.open(path, OpenHow::READ).await {
        Err(error) if error.is(StorageErrorKind::NotFound) => Ok(None),
        opened => Ok(Some(opened?.stat()?.bytes)),
    }
}
