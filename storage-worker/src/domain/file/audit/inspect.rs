//! Reads a domain's owner and lists its contents, page by page: after a restore, before an attach, and for an audit.

use crate::domain::file::placement::stamps::read_stamps;
use std::path::Path;

use sdm_proto::order::MANIFEST_FILE;
use uuid::Uuid;

use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::Entry;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::DomainState;
use sdm_host_io::order::FoundImage;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::FoundMetadata;
use sdm_host_io::order::FoundVolume;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectionPage;
use sdm_host_io::volume::qcow2;

use super::catalog_comparison::compare_catalog;
use super::catalog_comparison::further_sections;
use crate::domain::DomainError;
use crate::domain::file::formats::names::CATALOG;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::names::is_plain_uuid;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::Owner;
use crate::domain::file::open::images;
use crate::domain::file::open::open_path;
use crate::domain::file::open::require_mounting;
use crate::domain::file::ovirt::checks::require_no_hosts;
use crate::domain::file::ovirt::checks::require_supported;
use crate::domain::file::ovirt::scan::has_images;
use crate::domain::file::ovirt::scan::not_an_image;
use crate::domain::file::ovirt::scan::scan_images;
use crate::domain::file::placement::attempt::read_mark;
use crate::domain::file::placement::stable_names::read_manifest;
use crate::domain::file::placement::switch_mark::has_switched;
use crate::domain::file::placement::write_meta::read_metadata;
use crate::domain::file::small_files::whole_file::read_text_up_to;

/// The approximate size limit for a page, which must fit in one frame.
const PAGE_BYTES: usize = 96 << 10;

/// The estimated size of an entry without its text and volumes.
const IMAGE_BYTES: usize = 192;

/// The estimated size of a stamp.
const STAMP_BYTES: usize = 160;

/// The estimated size of a volume id.
const VOLUME_BYTES: usize = 40;

/// The estimated size of a volume's details without their text.
const DETAIL_BYTES: usize = 224;

/// The size limit for a catalog, which is the most that a detach writes.
pub(crate) const CATALOG_BYTES_MAX: u64 = 1 << 20;

/// The length limit for the description of an unknown entry.
const WORDS_MAX: usize = 256;

/// Reads one page of the domain's contents.
pub async fn inspect_domain<S: Storage>(storage: &S, order: &InspectDomain) -> Result<InspectionPage, DomainError> {
    let mut order = order.clone();
    if order.domain.domain.is_nil() {
        order.domain.domain = only_domain(storage, order.domain.path()).await?;
    }
    let (order, path) = (&order, order.domain.path());
    let (domain, mut owner) = FileDomain::find(storage, &order.domain).await?;
    let in_pool = owner.disregard_pool(order.from_pool);
    if order.compare_catalog && owner.identity.as_ref().is_none_or(|identity| identity.released) {
        require_supported(&domain).await?;
    }
    let state = state_of(&owner, order)?;
    if order.requires_mount && state != DomainState::Ours {
        require_mounting(&open_path(storage, path).await?, path, true).await?;
    }
    let mut page = InspectionPage {
        domain: order.domain.domain,
        cluster: owner.identity.as_ref().map_or(Uuid::nil(), |identity| identity.cluster),
        epoch: owner.identity.as_ref().map_or(0, |identity| identity.epoch),
        images: Vec::new(),
        next_after: None,
        state,
        description: owner.metadata.description.clone(),
        catalog: if order.after.is_empty() && owner.has_catalog() {
            read_catalog(&domain).await?
        } else {
            String::new()
        },
        catalog_findings: Vec::new(),
        needs_adoption: false,
        survey: None,
        layout: None,
    };
    if order.survey {
        if order.after.is_empty() && state != DomainState::Ours {
            require_no_hosts(&domain, in_pool).await?;
        }
        let survey = Some(Box::new(scan_images(&domain, &owner, &order.after, order.include_changed).await?));
        return Ok(InspectionPage { survey, catalog: String::new(), ..page });
    }
    if order.compare_catalog {
        page.catalog_findings = compare_catalog(&domain, &page.catalog).await?;
        page.needs_adoption = match further_sections(&page.catalog) {
            None => !owner.has_catalog(),
            Some(0) => in_pool || has_images(&domain, &owner).await?,
            // The caller waits only seconds, which is too short to read a large catalog.
            Some(_) => true,
        };
    }
    let entries = domain.driver().list(&images()).await?;
    let finding_bytes = page.catalog_findings.iter().map(|finding| IMAGE_BYTES + finding.words.len());
    let mut bytes = page.catalog.len() + finding_bytes.sum::<usize>();
    for entry in entries.into_iter().filter(|entry| entry.name > order.after) {
        // Each page needs at least one entry to continue after, even if the catalog alone fills the page.
        if bytes >= PAGE_BYTES && !page.images.is_empty() {
            page.next_after = page.images.last().map(|image| image.name.clone());
            break;
        }
        let image = FoundImage { kind: kind_of(&domain, &entry, order, state).await?, name: entry.name };
        bytes += cost(&image);
        page.images.push(image);
    }
    Ok(page)
}

/// Returns the id of the domain under a path, if there is exactly one.
async fn only_domain<S: Storage>(storage: &S, path: &Path) -> Result<Uuid, DomainError> {
    let entries = open_path(storage, path).await?.list(&EntryPath::root()).await?;
    let directories = entries.iter().filter(|entry| entry.kind == EntryKind::Directory && is_plain_uuid(&entry.name));
    let ids: Vec<Uuid> = directories.filter_map(|entry| entry.name.parse().ok()).collect();
    match ids[..] {
        [id] => Ok(id),
        _ => Err(DomainError::NoSingleDomain { path: path.to_owned(), count: ids.len() }),
    }
}

fn cost(image: &FoundImage) -> usize {
    let texts = match &image.kind {
        FoundKind::Placement { volumes, details, stamps, .. } => {
            stamps.len() * STAMP_BYTES + volumes.len() * VOLUME_BYTES + details.iter().map(detail_cost).sum::<usize>()
        }
        FoundKind::Image { details } => details.iter().map(detail_cost).sum(),
        FoundKind::TemporaryName | FoundKind::Unfinished { .. } => 0,
        FoundKind::Other(words) => words.len(),
    };
    IMAGE_BYTES + image.name.len() + texts
}

fn detail_cost(volume: &FoundVolume) -> usize {
    let texts = match &volume.metadata {
        Ok(metadata) => metadata.disk_name.len() + metadata.disk_description.len(),
        Err(words) => words.len(),
    };
    DETAIL_BYTES + texts
}

/// Returns the domain's ownership, or an error if the order does not accept it.
fn state_of(owner: &Owner, order: &InspectDomain) -> Result<DomainState, DomainError> {
    let is_free = |state| owner.refuse_other_pool(&order.domain).map(|()| state);
    match &owner.identity {
        Some(identity) if identity.released && order.free_too => is_free(DomainState::Released),
        // An interrupted attach may have written the mark, but not POOL_UUID.
        Some(identity) if identity.pool == order.domain.pool && order.free_too => is_free(DomainState::Ours),
        None if order.free_too => is_free(DomainState::Free),
        _ => owner.require_pool(&order.domain).map(|_| DomainState::Ours),
    }
}

/// Reads the catalog of the last detach. It is stale but harmless if the domain is in use again.
pub(crate) async fn read_catalog<D: DomainDriver>(domain: &FileDomain<D>) -> Result<String, DomainError> {
    let path = EntryPath::root().join("dom_md")?.join(CATALOG)?;
    match read_text_up_to(domain.driver(), &path, CATALOG_BYTES_MAX).await {
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => Ok(String::new()),
        // The catalog is optional: the marks and `.meta` files describe the disks too.
        Err(DomainError::Corrupt { .. }) => Ok(String::new()),
        text => text,
    }
}

/// Whether `.meta` files are read too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Details {
    No,
    Yes,
}

async fn kind_of<D: DomainDriver>(
    domain: &FileDomain<D>,
    entry: &Entry,
    order: &InspectDomain,
    state: DomainState,
) -> Result<FoundKind, DomainError> {
    if entry.kind == EntryKind::Directory && entry.name.parse::<TemporaryName>().is_ok() {
        return if order.volumes { unfinished(domain, &entry.name).await } else { Ok(FoundKind::TemporaryName) };
    }
    if let Some(what) = not_an_image(entry) {
        return Ok(FoundKind::Other(what));
    }
    let details = if order.volumes { Details::Yes } else { Details::No };
    let found = match placement(domain, &entry.name, details).await {
        Err(error) if error.is_storage(StorageErrorKind::NotFound) && state == DomainState::Free => {
            let directory = domain.image(&entry.name)?;
            volumes_of(domain, &directory, details).await.map(|(_, details)| FoundKind::Image { details })
        }
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
            Ok(FoundKind::Other("an image directory without sdm's mark (.sdm)".to_owned()))
        }
        found => found,
    };
    match found {
        // Audits and restores take a disk for lost if the listing does not describe it, so the listing must fail.
        Err(error) if error.is_unreadable() => Err(error),
        Err(error) => Ok(FoundKind::Other(error.to_string().chars().take(WORDS_MAX).collect())),
        found => found,
    }
}

async fn unfinished<D: DomainDriver>(domain: &FileDomain<D>, name: &str) -> Result<FoundKind, DomainError> {
    let directory = domain.image(name)?;
    let mut allocated_bytes = 0_u64;
    // It may be published or deleted meanwhile.
    for entry in domain.driver().list(&directory).await.optional()?.unwrap_or_default() {
        if PlacementFile::of(&entry.name) == Some(PlacementFile::Volume)
            && let Some(file) = domain.driver().stat(&directory.join(&entry.name)?).await?
            && file.links == 1
        {
            allocated_bytes = allocated_bytes.saturating_add(file.allocated_bytes);
        }
    }
    Ok(FoundKind::Unfinished { allocated_bytes })
}

async fn placement<D: DomainDriver>(
    domain: &FileDomain<D>,
    name: &str,
    details: Details,
) -> Result<FoundKind, DomainError> {
    let directory = domain.image(name)?;
    let Some(mark) = read_mark(domain, &directory).await? else {
        return Ok(FoundKind::Other("the directory disappeared while it was being read".to_owned()));
    };
    if !domain.knows_pool(mark.pool) || !name.parse().is_ok_and(|name| mark.matches(name)) {
        return Ok(FoundKind::Other(format!("a directory with a mark of pool {} and token {}", mark.pool, mark.token)));
    }
    let switched = match details {
        Details::Yes => has_switched(domain.driver(), &directory).await?.or(mark.mirror_target.then_some(false)),
        Details::No => None,
    };
    let stamps = if details == Details::Yes { read_stamps(domain.driver(), &directory).await? } else { Vec::new() };
    let (volumes, details) = volumes_of(domain, &directory, details).await?;
    let is_listed = details.iter().any(|volume| volume.manifest_digest.is_some());
    let manifest =
        if is_listed { read_manifest(domain.driver(), &directory.join(MANIFEST_FILE)?).await? } else { None };
    Ok(FoundKind::Placement {
        cluster: mark.cluster,
        token: mark.token,
        transaction: mark.transaction,
        volumes,
        epoch: mark.epoch,
        disk: mark.disk,
        details,
        switched,
        stamps,
        replica: manifest.map(|manifest| (manifest.replica, manifest.disk)),
    })
}

/// The volumes in a directory, and, where asked for, their files and `.meta`, base first.
pub(crate) async fn volumes_of<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: &EntryPath,
    details: Details,
) -> Result<(Vec<Uuid>, Vec<FoundVolume>), DomainError> {
    let names = domain.driver().list(directory).await?;
    let is_volume =
        |entry: &&Entry| entry.kind == EntryKind::File && PlacementFile::of(&entry.name) == Some(PlacementFile::Volume);
    let volumes: Vec<Uuid> =
        names.iter().filter(is_volume).filter_map(|entry| Uuid::parse_str(&entry.name).ok()).collect();
    if details != Details::Yes {
        return Ok((volumes, Vec::new()));
    }
    let mut listed = Vec::new();
    if names.iter().any(|entry| entry.name == MANIFEST_FILE)
        && let Some(manifest) = read_manifest(domain.driver(), &directory.join(MANIFEST_FILE)?).await?
    {
        listed = manifest.files;
    }
    let mut found = Vec::new();
    for volume in &volumes {
        // A volume that has disappeared is being deleted.
        let path = directory.join(&volume.to_string())?;
        if let Some(stat) = domain.driver().stat(&path).await? {
            let image_bytes = image_bytes(domain.driver(), &path).await?;
            let metadata = found_metadata(domain, directory, *volume).await?;
            found.push(FoundVolume {
                volume: *volume,
                file_bytes: stat.bytes,
                allocated_bytes: stat.allocated_bytes,
                links: stat.links,
                image_bytes,
                modified_s: stat.modified / 1_000_000_000,
                manifest_digest: listed.iter().find(|file| file.file == *volume).and_then(|file| file.digest),
                metadata,
            });
        }
    }
    found.sort_by_key(|volume| volume.metadata.as_ref().map_or(u32::MAX, |metadata| metadata.sequence));
    Ok((volumes, found))
}

/// The virtual size in a qcow2 header; 0 if the file has no such header or is being deleted.
async fn image_bytes<D: DomainDriver>(driver: &D, path: &EntryPath) -> Result<u64, DomainError> {
    let Some(file) = driver.open(path, OpenHow::READ).await.optional()? else { return Ok(0) };
    Ok(qcow2::read_virtual_bytes(&file)?.unwrap_or_default())
}

async fn found_metadata<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: &EntryPath,
    volume: Uuid,
) -> Result<Result<FoundMetadata, String>, DomainError> {
    match read_metadata(domain.driver(), directory, volume).await {
        Ok(metadata) => Ok(Ok(metadata.into())),
        Err(DomainError::Corrupt { reason, .. }) => Ok(Err(reason)),
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => Ok(Err("its .meta file is missing".to_owned())),
        Err(error) => Err(error),
    }
}
