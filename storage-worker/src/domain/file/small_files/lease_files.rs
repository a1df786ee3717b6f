//! Initializes a domain's lease files. This needs no sanlock daemon.
//!
//! A host may hold a lease in an initialized file, so such a file is never written or replaced.

use uuid::Uuid;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::lease::format;
use sdm_host_io::lease::format::Geometry;
use sdm_host_io::lease::format::LeaseFile;

use super::new_files::NewFile;
use super::new_files::create_missing;
use crate::domain::DomainError;
use crate::domain::file::open::FileDomain;

/// The lease files in `dom_md`. `ids` is last, because its content shows that all are initialized.
pub(crate) const LEASE_FILES: [&str; 3] = ["leases", "xleases", IDS];

const IDS: &str = "ids";

fn new_file(directory: &EntryPath, name: String, LeaseFile { offset, data, file_bytes }: LeaseFile) -> NewFile {
    NewFile { directory: directory.clone(), name, offset, data, file_bytes }
}

/// The contents of [`LEASE_FILES`].
pub(crate) fn domain_leases(dom_md: &EntryPath, geometry: Geometry, domain: Uuid, io_timeout_s: u16) -> Vec<NewFile> {
    let contents = [
        format::domain_lease(geometry, domain),
        format::external_leases(geometry, domain),
        format::lockspace(geometry, domain, io_timeout_s),
    ];
    LEASE_FILES.into_iter().zip(contents).map(|(name, content)| new_file(dom_md, name.to_owned(), content)).collect()
}

/// Durably initializes each of `ids`, `leases` and `xleases` that is missing or empty. Idempotent.
pub async fn ensure_domain_leases<D: DomainDriver>(
    domain: &FileDomain<D>,
    io_timeout_s: u16,
    attempt: &str,
) -> Result<(), DomainError> {
    for file in domain_leases(&EntryPath::parse("dom_md")?, domain.geometry()?, domain.root().domain, io_timeout_s) {
        create_missing(domain.driver(), &[file], attempt).await?;
    }
    Ok(())
}

/// Durably initializes a volume's `.lease` in a published placement, if it is missing or empty. Idempotent.
pub async fn ensure_volume_lease<D: DomainDriver>(
    domain: &FileDomain<D>,
    placement: Uuid,
    volume: Uuid,
    attempt: &str,
) -> Result<(), DomainError> {
    let file = domain.volume_lease(&domain.placement(placement)?, volume)?;
    create_missing(domain.driver(), &[file], attempt).await
}

pub(crate) fn lease_name(volume: Uuid) -> String {
    format!("{volume}.lease")
}

impl<D: DomainDriver> FileDomain<D> {
    /// Whether the lockspace is initialized. Each new volume then gets a `.lease`.
    pub async fn has_leases(&self) -> Result<bool, DomainError> {
        Ok(self.driver().stat(&EntryPath::parse("dom_md")?.join(IDS)?).await?.is_some_and(|ids| ids.bytes > 0))
    }

    /// The `.lease` of a volume, with a free lease.
    pub(crate) fn volume_lease(&self, directory: &EntryPath, volume: Uuid) -> Result<NewFile, DomainError> {
        let content = format::volume_lease(self.geometry()?, self.root().domain, volume);
        Ok(new_file(directory, lease_name(volume), content))
    }
}
