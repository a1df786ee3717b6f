//! Deletes the directory of a domain whose creation failed. The mark must match, and the domain must hold no placement.

use crate::domain::error::Optional;
use crate::domain::file::placement::delete::Evidence;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::DeleteDomain;
use sdm_host_io::order::DeletionReport;
use sdm_proto::order::STABLE_DIRECTORY;

use super::create::MAILBOXES;
use crate::domain::DomainError;
use crate::domain::file::formats::identity::DomainIdentity;
use crate::domain::file::formats::names::CATALOG;
use crate::domain::file::formats::names::DOMAIN_METADATA;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::NEXT_CATALOG;
use crate::domain::file::formats::names::NEXT_MARK;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::names::is_catalog_section;
use crate::domain::file::open::open_path;
use crate::domain::file::open::read_owner;
use crate::domain::file::open::require_mounting;
use crate::domain::file::small_files::atomic_replace::is_staging_name;
use crate::domain::file::small_files::lease_files::LEASE_FILES;

/// The files that sdm adds to vdsm's in `dom_md`.
const OWN_FILES: [&str; 4] = [MARK, NEXT_MARK, CATALOG, NEXT_CATALOG];

/// Deletes the domain. Idempotent. The steps are in the same sequence as for a placement, for the same reason.
///
/// # Errors
/// Changes nothing if a required mount is missing, or if the directory has another token or holds a placement or an
/// unknown entry. Also fails if the storage fails.
pub async fn delete_domain<S: Storage>(storage: &S, order: &DeleteDomain) -> Result<DeletionReport, DomainError> {
    let driver = open_path(storage, order.domain.path()).await?;
    require_mounting(&driver, order.domain.path(), order.domain.requires_mount()).await?;
    let dot = EntryPath::root().join(order.temporary_name.parse::<TemporaryName>()?.as_str())?;
    let staged = EntryPath::root().join(order.deletion_name.parse::<TemporaryName>()?.as_str())?;
    let published = EntryPath::root().join(&order.domain.domain.to_string())?;
    let mut files = remove_domain_directory(&driver, &staged).await?;
    for (directory, evidence) in [(dot, Evidence::TheName), (published, Evidence::TheMark)] {
        if driver.stat(&directory).await?.is_none() {
            continue;
        }
        require_origin(&driver, &directory, evidence, order).await?;
        refuse_unknown(&driver, &directory).await?;
        // If it is missing, it was published in the meantime, or renamed by a retransmission of this very call.
        driver.rename(&directory, &staged).await.optional()?;
        driver.sync_directory(&EntryPath::root()).await?;
        files = files.saturating_add(remove_domain_directory(&driver, &staged).await?);
    }
    driver.sync_directory(&EntryPath::root()).await?;
    Ok(DeletionReport { files, freed_bytes: 0 })
}

async fn require_origin<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    evidence: Evidence,
    order: &DeleteDomain,
) -> Result<(), DomainError> {
    let identity = match read_owner(driver, directory).await {
        Ok(owner) => owner.and_then(|owner| owner.identity),
        Err(DomainError::Corrupt { .. }) if evidence == Evidence::TheName => None,
        Err(error) => return Err(error),
    };
    let is_ours = |identity: &DomainIdentity| {
        let root = &order.domain;
        identity.token == order.token && identity.domain == root.domain && identity.pool == root.pool
    };
    match identity {
        Some(identity) if is_ours(&identity) => Ok(()),
        None if evidence == Evidence::TheName => Ok(()),
        found => Err(DomainError::EvidenceMismatch {
            entry: directory.to_string(),
            expected: order.token.clone(),
            found: found.map_or_else(|| "no mark".to_owned(), |identity| identity.token),
        }),
    }
}

/// Checks every name before anything is deleted. Only the files of a newly created domain are allowed.
async fn refuse_unknown<D: DomainDriver>(driver: &D, directory: &EntryPath) -> Result<(), DomainError> {
    for entry in driver.list(directory).await? {
        let path = directory.join(&entry.name)?;
        let is_known = |name: &str| match entry.name.as_str() {
            "dom_md" => {
                name == DOMAIN_METADATA
                    || is_staging_name(name, DOMAIN_METADATA)
                    || is_staging_name(name, NEXT_MARK)
                    || is_catalog_section(name)
                    || OWN_FILES.contains(&name)
                    || MAILBOXES.contains(&name)
                    || LEASE_FILES.contains(&name)
            }
            _ => false,
        };
        if entry.kind != EntryKind::Directory || !matches!(entry.name.as_str(), "dom_md" | "images" | STABLE_DIRECTORY)
        {
            return Err(DomainError::UnexpectedEntry { entry: path.to_string(), kind: entry.kind });
        }
        for file in driver.list(&path).await? {
            if file.kind != EntryKind::File || !is_known(&file.name) {
                let entry = format!("{path}/{}", file.name);
                return Err(DomainError::UnexpectedEntry { entry, kind: file.kind });
            }
        }
    }
    Ok(())
}

/// Removes a verified domain directory without placements, if it exists. Returns the number of deleted files.
pub(crate) async fn remove_domain_directory<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
) -> Result<u32, DomainError> {
    if driver.stat(directory).await?.is_none() {
        return Ok(0);
    }
    refuse_unknown(driver, directory).await?;
    let mut files = 0_u32;
    for part in ["dom_md", "images", STABLE_DIRECTORY] {
        let part = directory.join(part)?;
        if driver.stat(&part).await?.is_none() {
            continue;
        }
        for file in driver.list(&part).await? {
            driver.unlink(&part.join(&file.name)?).await?;
            files = files.saturating_add(1);
        }
        driver.remove_directory(&part).await?;
    }
    driver.remove_directory(directory).await?;
    Ok(files)
}
