//! Goes through the entries of `images/` that the catalog of the last detach does not list, page by page. A scan only
//! reads them. An adoption also makes them placements: it gives each disk a mark, and removes the directory from old
//! backing file names, because the next change of the chain renames that directory.
//! On request, both also report the directories that differ from that catalog.

use sdm_proto::location::DomainRoot;
use std::collections::BTreeMap;

use sdm_proto::ovirt::ImagePage;
use sdm_proto::ovirt::OvirtImage;
use uuid::Uuid;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::Entry;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::AdoptImages;
use sdm_host_io::order::VolumeReport;

use super::handback::give_marks;
use super::id_replacement::IdReplacement;
use super::id_replacement::rename_backing;
use super::image::ImageReader;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::file::audit::catalog_comparison::Contents;
use crate::domain::file::audit::catalog_comparison::ListedDisk;
use crate::domain::file::audit::catalog_comparison::read_sections;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::names::is_plain_uuid;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::Owner;
use crate::domain::file::open::images;
use crate::domain::file::placement::attempt::read_mark;
use crate::domain::ovirt_image::ReadImage;
use crate::domain::ovirt_image::skipped;
use crate::domain::placement_mark::adopted_token;

/// The approximate limit for the JSON of a page, which must fit in one frame and in one log entry.
pub(crate) const PAGE_BYTES: usize = 96 << 10;

/// The size of an image and of a volume as JSON, without texts.
const IMAGE_BYTES: usize = 200;
const VOLUME_BYTES: usize = 260;

/// Why an entry of `images/` cannot be an image, given its name and type.
pub(crate) fn not_an_image(entry: &Entry) -> Option<String> {
    if entry.kind != EntryKind::Directory {
        Some(entry.kind.to_string())
    } else if entry.name.starts_with("_remove_me_") {
        Some("a disk that oVirt deleted and has not erased yet".to_owned())
    } else {
        (!is_plain_uuid(&entry.name)).then(|| "a directory with a name that sdm does not use".to_owned())
    }
}

enum Candidate<'c> {
    /// An entry that is neither in the catalog nor a temporary directory of sdm.
    Unlisted(Entry),
    Listed(ListedDisk<'c>),
}

async fn catalog_of<D: DomainDriver>(domain: &FileDomain<D>, owner: &Owner) -> Result<Vec<Contents>, DomainError> {
    if owner.has_catalog() { read_sections(domain).await } else { Ok(Vec::new()) }
}

/// What a page may have to report, by name.
async fn candidates<'c, D: DomainDriver>(
    domain: &FileDomain<D>,
    catalog: &'c [Contents],
    include_listed: bool,
) -> Result<BTreeMap<String, Candidate<'c>>, DomainError> {
    let entries = domain.driver().list(&images()).await?.into_iter();
    let entries = entries.filter(|entry| entry.name.parse::<TemporaryName>().is_err());
    let mut found: BTreeMap<_, _> = entries.map(|entry| (entry.name.clone(), Candidate::Unlisted(entry))).collect();
    for (name, disk) in catalog.iter().flat_map(Contents::disks) {
        if include_listed {
            found.insert(name, Candidate::Listed(disk));
        } else {
            found.remove(&name);
        }
    }
    Ok(found)
}

/// The image id of a directory that oVirt created, or why the entry is something else.
async fn image_id<D: DomainDriver>(domain: &FileDomain<D>, entry: &Entry) -> Result<Result<Uuid, String>, DomainError> {
    if let Some(why) = not_an_image(entry) {
        return Ok(Err(why));
    }
    let is_sdms = match read_mark(domain, &domain.image(&entry.name)?).await {
        Ok(mark) => mark.is_some_and(|mark| !mark.is_adopted()),
        Err(DomainError::Corrupt { .. }) => true,
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => false,
        Err(error) => return Err(error),
    };
    let id = if is_sdms { None } else { entry.name.parse().ok() };
    Ok(id.ok_or_else(|| "a directory of sdm that is not in the domain's catalog".to_owned()))
}

/// Whether the domain has a directory that an attach would adopt.
pub(crate) async fn has_images<D: DomainDriver>(domain: &FileDomain<D>, owner: &Owner) -> Result<bool, DomainError> {
    let catalog = catalog_of(domain, owner).await?;
    for candidate in candidates(domain, &catalog, false).await?.into_values() {
        if let Candidate::Unlisted(entry) = candidate
            && image_id(domain, &entry).await?.is_ok()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the page after a name.
///
/// # Errors
/// A disk belongs to a hosted engine, a process writes a volume, or the storage fails.
pub(crate) async fn scan_images<D: DomainDriver>(
    domain: &FileDomain<D>,
    owner: &Owner,
    after: &str,
    include_changed: bool,
) -> Result<ImagePage, DomainError> {
    let mut reader = ImageReader::new(domain);
    let mut page = ImagePage::default();
    let mut bytes = 0;
    let catalog = catalog_of(domain, owner).await?;
    let mut last = None;
    for (name, candidate) in candidates(domain, &catalog, include_changed).await? {
        if name.as_str() <= after {
            continue;
        }
        if bytes >= PAGE_BYTES {
            page.next_after = last;
            break;
        }
        last = Some(name);
        let entry = match candidate {
            Candidate::Unlisted(entry) => entry,
            Candidate::Listed(disk) => {
                bytes += add_change(&mut page, disk.read_if_changed(domain, &mut reader).await?);
                continue;
            }
        };
        let ReadImage { image, .. } = match image_id(domain, &entry).await? {
            Ok(id) => reader.read(id).await?,
            Err(why) => skipped(&entry.name, &why),
        };
        if image.disk_type.is_hosted_engine() {
            let why =
                format!("it holds a hosted engine (image {} has DISKTYPE={})", image.name, image.disk_type.code());
            return Err(DomainError::NotSupported { domain: domain.root().domain, why });
        }
        bytes += cost(&image);
        page.images.push(image);
    }
    Ok(page)
}

/// Returns the cost. An unchanged disk has one too, which limits the time that a page takes.
fn add_change(page: &mut ImagePage, changed: Option<OvirtImage>) -> usize {
    let changed = changed.map(|image| OvirtImage { notes: Vec::new(), ..image });
    let bytes = changed.as_ref().map_or(IMAGE_BYTES, cost);
    page.images.extend(changed);
    bytes
}

pub(crate) fn cost(image: &OvirtImage) -> usize {
    let texts = [&image.name, &image.alias, &image.ascii_name, &image.description]
        .into_iter()
        .chain(&image.problem)
        .chain(&image.notes);
    // A text is escaped twice on its way to the member.
    let text_bytes =
        texts.flat_map(|text| text.bytes()).map(|byte| if b" \"\\".contains(&byte.max(b' ')) { 7 } else { 1 });
    IMAGE_BYTES + image.chain.len() * VOLUME_BYTES + text_bytes.sum::<usize>()
}

/// Adopts one page of an attached domain. Idempotent.
pub async fn adopt_images<S: Storage>(storage: &S, order: &AdoptImages) -> Result<ImagePage, DomainError> {
    let (domain, owner) = FileDomain::find(storage, &order.domain).await?;
    owner.require(&order.domain)?;
    let replacement = IdReplacement::new(&domain, order);
    // A directory keeps its position if an earlier attempt has renamed it, so that the page stays the same.
    let catalog = catalog_of(&domain, &owner).await?;
    let entries = candidates(&domain, &catalog, order.include_changed).await?.into_iter();
    let entries: BTreeMap<_, _> =
        entries.map(|(name, candidate)| ((replacement.original(&name), name), candidate)).collect();
    let mut reader = ImageReader::new(&domain);
    let mut page = ImagePage::default();
    let mut bytes = 0;
    let mut marks = Vec::new();
    let mut last = None;
    for ((position, _), candidate) in entries.into_iter().filter(|((position, _), _)| *position > order.after) {
        if bytes >= PAGE_BYTES {
            page.next_after = last;
            break;
        }
        last = Some(position);
        let entry = match candidate {
            Candidate::Unlisted(entry) => entry,
            Candidate::Listed(disk) => {
                bytes += add_change(&mut page, disk.read_if_changed(&domain, &mut reader).await?);
                continue;
            }
        };
        let ReadImage { mut image, old_backing_names } = match image_id(&domain, &entry).await? {
            Ok(id) => reader.read(replacement.apply(id).await?).await?,
            Err(why) => skipped(&entry.name, &why),
        };
        if !image.chain.is_empty()
            && let Ok(id) = image.name.parse::<Uuid>()
        {
            for (volume, parent) in old_backing_names {
                rename_backing(&domain, id, volume, parent).await?;
            }
            // An earlier attempt on this host may have died between the change of a header and its sync.
            if order.is_retry {
                for volume in image.chain.iter().skip(1) {
                    let path = domain.image(&image.name)?.join(&volume.id.to_string())?;
                    domain.driver().open(&path, OpenHow::READ).await?.sync()?;
                }
            }
            marks.push(mark(&order.domain, &order.transaction, id, &image));
        }
        image.notes.clear();
        bytes += cost(&image);
        page.images.push(image);
    }
    give_marks(&domain, &marks, &order.attempt).await?;
    domain.driver().sync_directory(&images()).await?;
    Ok(page)
}

pub(crate) fn mark(root: &DomainRoot, transaction: &str, id: Uuid, image: &OvirtImage) -> PlacementMark {
    let volumes = image.chain.iter().map(|volume| VolumeReport {
        volume: volume.id,
        file_bytes: volume.file_size,
        allocated_bytes: volume.allocated_bytes,
        virtual_bytes: volume.virtual_size,
        unrounded_bytes: None,
        hash: None,
        digest: None,
        qcow2: None,
    });
    PlacementMark {
        mirror_target: false,
        pool: root.pool,
        cluster: root.cluster,
        epoch: root.epoch,
        domain: root.domain,
        placement: id,
        token: adopted_token(id),
        transaction: transaction.to_owned(),
        disk: Some(id),
        volumes: volumes.collect(),
    }
}
