//! Detaches a domain: stores a catalog of its disks, prepares it for oVirt, and releases it.
//!
//! ```text
//!  leases, links, catalog ──► mark: unfinished ──► remove sdm's files ──► mark: catalog hash ──► clear POOL_UUID
//! ```
//! Before the first mark, an abort leaves a usable domain. After it, no worker opens the domain and no other cluster
//! attaches it, so the removal cannot hit the files of a new owner. oVirt accepts the domain only after the last step.

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::DetachDomain;
use sdm_host_io::order::Finding;
use sdm_host_io::order::ReadCatalog;
use sdm_host_io::order::WriteCatalog;
use sdm_proto::location::DomainRoot;

use super::adopt::create_next;
use super::rename::change_metadata;
use crate::domain::DomainError;
use crate::domain::file::audit::catalog_comparison::compare_catalog;
use crate::domain::file::formats::identity::DomainIdentity;
use crate::domain::file::formats::identity::MARKS_REMOVED;
use crate::domain::file::formats::metadata::Checksum;
use crate::domain::file::formats::names::CATALOG;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::NEXT_MARK;
use crate::domain::file::formats::names::catalog_section;
use crate::domain::file::formats::stored_catalog::StoredCatalog;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::Owner;
use crate::domain::file::open::read_owner;
use crate::domain::file::ovirt::handback::complete_leases;
use crate::domain::file::ovirt::handback::give_catalog_marks;
use crate::domain::file::ovirt::handback::link_templates;
use crate::domain::file::ovirt::handback::list_images;
use crate::domain::file::ovirt::handback::remove_own_files;
use crate::domain::file::ovirt::handback::set_orphans_aside;
use crate::domain::file::small_files::whole_file::read_text_up_to;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::file::small_files::whole_file::replace;

/// The size limit for a section, which must fit in one frame.
const SECTION_BYTES_MAX: u64 = 200 << 10;

/// Stands in the mark instead of the catalog's hash while sdm's files are being removed.
pub(crate) const UNFINISHED: &str = "unfinished";

/// Detaches the domain. Idempotent; it also completes an interrupted detach of this cluster, with this order's catalog.
pub async fn detach_domain<S: Storage>(storage: &S, order: &DetachDomain) -> Result<(), DomainError> {
    let mut may_be_released = false;
    let result = detach(storage, order, &mut may_be_released).await;
    result.map_err(|error| if may_be_released { error.after_release() } else { error })
}

async fn detach<S: Storage>(storage: &S, order: &DetachDomain, may_be_released: &mut bool) -> Result<(), DomainError> {
    let (domain, owner) = FileDomain::find(storage, &order.domain).await?;
    let driver = domain.driver();
    let attempt = order.attempt.as_str();
    let identity = ours(&owner, &order.domain)?;
    *may_be_released = identity.released;
    let released = |catalog_blake3| DomainIdentity { released: true, catalog_blake3, ..identity.clone() };
    let hash = hash_of(&order.catalog);
    let is_released = identity.released && identity.catalog_hash() == hash;
    let mut changes = vec![("POOL_UUID", String::new())];
    let Some(catalog) = StoredCatalog::parse(&order.catalog).filter(StoredCatalog::hands_back) else {
        if !is_released {
            write_catalog(driver, CATALOG, &order.catalog).await?;
            *may_be_released = true;
            write_mark(driver, Some(identity), &released(hash), attempt).await?;
        }
        return change_metadata(driver, &changes, Checksum::FirstRelease, attempt).await;
    };
    let location = owner.metadata.location.corrected(&domain).await?;
    if !is_released {
        complete_leases(&domain, &location, &catalog, attempt).await?;
        write_catalog(driver, CATALOG, &order.catalog).await?;
        let images = set_orphans_aside(&domain, list_images(&domain).await?).await?;
        link_templates(&domain, &images, attempt).await?;
        let unfinished = released(UNFINISHED.to_owned());
        *may_be_released = true;
        write_mark(driver, Some(identity), &unfinished, attempt).await?;
        remove_own_files(driver, &images).await?;
        write_mark(driver, Some(&unfinished), &released(format!("{MARKS_REMOVED}{hash}")), attempt).await?;
    }
    changes.extend(location.keys());
    change_metadata(driver, &changes, Checksum::Ovirt, attempt).await
}

/// Writes one section of a catalog, and the lease files that its volumes lack. The section has no effect until the detach
/// writes the head.
pub async fn write_catalog_section<S: Storage>(storage: &S, order: &WriteCatalog) -> Result<(), DomainError> {
    let (domain, owner) = FileDomain::find(storage, &order.domain).await?;
    ours(&owner, &order.domain)?;
    if let Some(catalog) = StoredCatalog::parse(&order.catalog).filter(StoredCatalog::hands_back) {
        complete_leases(&domain, &owner.metadata.location.corrected(&domain).await?, &catalog, &order.attempt).await?;
    }
    write_catalog(domain.driver(), &catalog_section(order.section), &order.catalog).await
}

/// Reads a section of an attached domain's catalog, gives its directories their marks, and compares it with the storage.
pub async fn read_catalog_section<S: Storage>(
    storage: &S,
    order: &ReadCatalog,
) -> Result<(String, Vec<Finding>), DomainError> {
    let domain = FileDomain::open(storage, &order.domain).await?;
    let path = EntryPath::root().join("dom_md")?.join(&catalog_section(order.section))?;
    match read_text_up_to(domain.driver(), &path, SECTION_BYTES_MAX).await {
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
            Err(DomainError::corrupt(&path, "the catalog refers to this file, but it is missing"))
        }
        text => {
            let text = text?;
            give_catalog_marks(&domain, &text, &order.attempt).await?;
            let findings = compare_catalog(&domain, &text).await?;
            Ok((text, findings))
        }
    }
}

/// Returns the mark if this cluster owns the domain, or released it in a detach that did not finish.
fn ours<'a>(owner: &'a Owner, root: &DomainRoot) -> Result<&'a DomainIdentity, DomainError> {
    let was_ours = |identity: &&DomainIdentity| {
        identity.released
            && identity.pool == root.pool
            && identity.cluster == root.cluster
            && identity.domain == root.domain
            && owner.metadata.domain == root.domain
    };
    if let Some(released) = owner.identity.as_ref().filter(was_ours) {
        owner.refuse_other_pool(root)?;
        return Ok(released);
    }
    owner.require(root)?;
    owner.require_pool(root)
}

pub(crate) fn hash_of(catalog: &str) -> String {
    if catalog.is_empty() { String::new() } else { blake3::hash(catalog.as_bytes()).to_hex().to_string() }
}

async fn write_catalog<D: DomainDriver>(driver: &D, name: &str, catalog: &str) -> Result<(), DomainError> {
    let dom_md = EntryPath::root().join("dom_md")?;
    let path = dom_md.join(name)?;
    if !catalog.is_empty() {
        replace(driver, &path, &dom_md.join(&format!("{name}.new"))?, catalog.as_bytes()).await?;
        return Ok(driver.sync_directory(&dom_md).await?);
    }
    // The catalog of an earlier detach is out of date.
    Ok(remove(driver, &path).await?)
}

/// Durably replaces the domain's mark if it is unchanged since it was read. Excludes concurrent writers.
pub(crate) async fn write_mark<D: DomainDriver>(
    driver: &D,
    read: Option<&DomainIdentity>,
    identity: &DomainIdentity,
    attempt: &str,
) -> Result<(), DomainError> {
    let dom_md = EntryPath::root().join("dom_md")?;
    let next = dom_md.join(NEXT_MARK)?;
    let bytes = serde_json::to_vec(identity).map_err(|error| DomainError::corrupt(NEXT_MARK, error))?;
    create_next(driver, attempt, &bytes, |cluster| cluster == identity.cluster).await?;
    // From here on, no other writer can replace the mark, but one may have done so already.
    let now = read_owner(driver, &EntryPath::root()).await;
    if now.as_ref().is_ok_and(|now| now.as_ref().is_some_and(|owner| owner.identity.as_ref() == read)) {
        driver.rename(&next, &dom_md.join(MARK)?).await?;
    } else {
        remove(driver, &next).await?;
        require_written(now?.and_then(|owner| owner.identity), identity)?;
    }
    Ok(driver.sync_directory(&dom_md).await?)
}

/// Accepts a changed mark only if a late rename of an earlier attempt wrote the same content.
fn require_written(found: Option<DomainIdentity>, wanted: &DomainIdentity) -> Result<(), DomainError> {
    let domain = wanted.domain;
    match found {
        Some(found) if found == (DomainIdentity { token: found.token.clone(), ..wanted.clone() }) => Ok(()),
        Some(taken) if !taken.released => {
            Err(DomainError::Taken { domain, pool: taken.pool.to_string(), is_marked: true })
        }
        _ => Err(DomainError::CatalogChanged { domain }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::file::create_domain;
    use sdm_host_io::driver::FileStorage;
    use sdm_host_io::order::CreateDomain;
    use uuid::Uuid;

    #[tokio::test]
    async fn only_one_concurrent_detach_replaces_the_mark() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let id = Uuid::from_u128;
        let domain = DomainRoot {
            extents: None,
            header_offsets: Vec::new(),
            stamps: None,
            floor_permille: None,
            luns: None,
            location: sdm_proto::location::Location::File { path: directory.path().display().to_string(), local: true },
            domain: id(7),
            pool: id(0xA),
            cluster: id(0xB),
            epoch: 1,
        };
        let order = CreateDomain {
            domain: domain.clone(),
            token: "1-5-0".to_owned(),
            description: "fast".to_owned(),
            ownership: Default::default(),
            ovirt_checksum: true,
        };
        create_domain(&FileStorage, &order).await.expect("made");
        let (opened, owner) = FileDomain::find(&FileStorage, &domain).await.expect("found");
        let (driver, read) = (opened.driver(), owner.identity);
        let taken_by = |pool| DomainIdentity { pool: id(pool), cluster: id(pool), ..read.clone().expect("a mark") };
        write_mark(driver, read.as_ref(), &taken_by(1), "1-8-0").await.expect("the first one gets it");
        let again = DomainIdentity { token: "1-9-0".to_owned(), ..taken_by(1) };
        write_mark(driver, read.as_ref(), &again, "1-9-0").await.expect("it has it, whichever attempt wrote that");
        let refused = write_mark(driver, read.as_ref(), &taken_by(2), "2-8-0").await;
        let refused = refused.expect_err("the second one was late");
        assert!(matches!(&refused, DomainError::Taken { pool, .. } if *pool == id(1).to_string()), "{refused}");
        let owner = read_owner(driver, &EntryPath::root()).await.expect("readable").expect("a domain");
        assert_eq!(owner.identity, Some(taken_by(1)));
        assert!(!directory.path().join(id(7).to_string()).join("dom_md").join(NEXT_MARK).exists());
    }
}
