//! Compares the catalog that a detach left in a domain with the storage. Another program, such as oVirt, may have used
//! the domain since, and it does not update that catalog.

use crate::domain::ovirt_image::ReadImage;
use serde::Deserializer;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

use sdm_proto::ovirt::ImageChange;
use sdm_proto::ovirt::OvirtImage;
use serde::Deserialize;
use serde::de::IgnoredAny;
use uuid::Uuid;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::Finding;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::FoundVolume;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::RAW_ALIGNMENT;

use super::inspect::CATALOG_BYTES_MAX;
use super::inspect::Details;
use super::inspect::volumes_of;
use crate::domain::DomainError;
use crate::domain::file::formats::names::CATALOG;
use crate::domain::file::formats::names::catalog_section;
use crate::domain::file::open::FileDomain;
use crate::domain::file::ovirt::image::ImageReader;
use crate::domain::file::small_files::whole_file::read_text_up_to;

/// Limits the text of a finding, because the findings travel in one frame with the catalog.
const WORDS_MAX: usize = 200;

/// The parts of catalog version 1 that describe files.
#[derive(Deserialize)]
pub(crate) struct Catalog {
    pub contents: Contents,
    /// In the head, the number of further sections.
    #[serde(default)]
    #[serde(rename = "pieces")]
    pub sections: u32,
}

#[derive(Default, Deserialize)]
pub(crate) struct Contents {
    disks: Vec<CatalogDisk>,
    /// A shared volume is listed in one piece of the catalog only.
    #[serde(deserialize_with = "by_id")]
    pub volumes: BTreeMap<Uuid, CatalogVolume>,
}

fn by_id<'de, D: Deserializer<'de>>(rows: D) -> Result<BTreeMap<Uuid, CatalogVolume>, D::Error> {
    Ok(Vec::<CatalogVolume>::deserialize(rows)?.into_iter().map(|row| (row.id, row)).collect())
}

#[derive(Deserialize)]
struct CatalogDisk {
    placement: Uuid,
    volumes: Vec<Uuid>,

    #[serde(default)]
    name: String,
    #[serde(default)]
    template: bool,
    ovirt: Option<OvirtDisk>,
}

#[derive(Deserialize)]
struct OvirtDisk {
    alias: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct CatalogVolume {
    id: Uuid,

    pub parent: Option<Uuid>,
    format: CatalogFormat,
    virtual_size: u64,
    pub file_size: u64,
    legal: bool,
    blake3: Option<IgnoredAny>,
    #[serde(default)]
    digest: Option<IgnoredAny>,
}

impl CatalogVolume {
    /// Only such a volume has an exact file size in the catalog.
    pub fn has_checksum(&self) -> bool {
        self.blake3.is_some() || self.digest.is_some()
    }
}

#[derive(Deserialize)]
enum CatalogFormat {
    Raw,
    Qcow2,
}

/// A disk of the catalog, with the volumes of its section.
pub(crate) struct ListedDisk<'c> {
    disk: &'c CatalogDisk,
    rows: &'c BTreeMap<Uuid, CatalogVolume>,
}

impl Contents {
    /// The volumes that several disks use.
    pub fn shared(&self) -> BTreeSet<Uuid> {
        let mut seen = BTreeSet::new();
        let mut shared = BTreeSet::new();
        for id in self.disks.iter().flat_map(|disk| &disk.volumes) {
            if !seen.insert(*id) {
                shared.insert(*id);
            }
        }
        shared
    }

    pub fn append(&mut self, section: Self) {
        self.disks.extend(section.disks);
        self.volumes.extend(section.volumes);
    }

    /// The name of each disk's directory, and the disk.
    pub fn disks(&self) -> impl Iterator<Item = (String, ListedDisk<'_>)> {
        self.disks.iter().map(|disk| (disk.placement.to_string(), ListedDisk { disk, rows: &self.volumes }))
    }
}

impl ListedDisk<'_> {
    /// Reads the directory again if it differs from the catalog. `None` also if it is not this disk's directory any
    /// more, or cannot be compared; the disk then stays illegal.
    pub async fn read_if_changed<D: DomainDriver>(
        &self,
        domain: &FileDomain<D>,
        reader: &mut ImageReader<'_, D>,
    ) -> Result<Option<OvirtImage>, DomainError> {
        let name = self.disk.placement.to_string();
        if domain.driver().stat(&domain.image(&name)?).await?.is_none() {
            return Ok(Some(OvirtImage { name, change: Some(ImageChange::Deleted), ..OvirtImage::default() }));
        }
        match compare_disk(domain, self).await {
            Err(error) if error.is_unreadable() => return Err(error),
            Err(_) | Ok(None | Some((FindingReason::PlacementMissing, _))) => return Ok(None),
            Ok(Some(_)) => {}
        }
        Ok(Some(self.modified(reader.read(self.disk.placement).await?)))
    }

    /// The report of a disk that differs from the catalog.
    pub fn modified(&self, read: ReadImage) -> OvirtImage {
        let mut image = OvirtImage { change: Some(ImageChange::Modified), ..read.image };
        if let Some((volume, _)) = read.old_backing_names.first() {
            image.problem.get_or_insert(format!("the backing file name of volume {volume} has a directory"));
        }
        // The padding of a raw file is not a resize.
        for volume in image.chain.iter_mut().filter(|volume| !volume.qcow2) {
            let recorded = self.rows.get(&volume.id).map(|row| row.virtual_size);
            let is_padded = |size: &u64| size.checked_next_multiple_of(RAW_ALIGNMENT) == Some(volume.virtual_size);
            volume.virtual_size = recorded.filter(is_padded).unwrap_or(volume.virtual_size);
        }
        image
    }

    /// The first difference from these volumes, of which `files` could be read.
    pub fn compare(&self, names: &[Uuid], files: &[FoundVolume]) -> Option<Difference> {
        let volumes = &self.disk.volumes;
        if let Some(added) = names.iter().find(|id| !volumes.contains(id)) {
            return Some((FindingReason::UnknownVolume, format!("volume {added} was added to its directory")));
        }
        if let Some(missing) = volumes.iter().find(|id| !names.contains(id)) {
            return Some((FindingReason::VolumeMissing, format!("volume {missing} is missing")));
        }
        files.iter().find_map(|file| {
            let row = self.rows.get(&file.volume)?;
            let (reason, words) = compare_volume(row, file, volumes.last() == Some(&row.id))?;
            Some((reason, format!("volume {} {words}", row.id)))
        })
    }

    pub fn finding(&self, (reason, words): Difference) -> Finding {
        Finding { placement: self.placement(), volume: None, reason, words: words.chars().take(WORDS_MAX).collect() }
    }

    pub fn placement(&self) -> Uuid {
        self.disk.placement
    }

    /// The name that the storage has for it.
    pub fn stored_name(&self) -> &str {
        self.disk.ovirt.as_ref().and_then(|ovirt| ovirt.alias.as_deref()).unwrap_or(&self.disk.name)
    }

    /// Whether a volume is illegal, and whether its role is to be shared. `None` if the catalog lacks it.
    pub fn flags_of(&self, volume: Uuid, has_other_users: bool) -> Option<(bool, bool)> {
        let row = self.rows.get(&volume)?;
        let is_leaf = self.disk.volumes.last() == Some(&volume);
        Some((!row.legal, self.disk.template || (!is_leaf && has_other_users)))
    }
}

type Difference = (FindingReason, String);

/// The number of sections after a catalog's head; `None` if it does not parse.
pub(crate) fn further_sections(head: &str) -> Option<u32> {
    serde_json::from_str::<Catalog>(head).ok().map(|catalog| catalog.sections)
}

/// The directory names in all sections of the catalog.
pub(crate) async fn catalog_placements<D: DomainDriver>(
    domain: &FileDomain<D>,
) -> Result<BTreeSet<String>, DomainError> {
    Ok(read_sections(domain).await?.iter().flat_map(Contents::disks).map(|(name, _)| name).collect())
}

/// Reads all sections of the catalog.
pub(crate) async fn read_sections<D: DomainDriver>(domain: &FileDomain<D>) -> Result<Vec<Contents>, DomainError> {
    let mut sections = Vec::new();
    let mut section = 0;
    let mut last = 0;
    while section <= last {
        let name = if section == 0 { CATALOG.to_owned() } else { catalog_section(section) };
        let path = EntryPath::parse("dom_md")?.join(&name)?;
        let corrupt = |reason: String| DomainError::corrupt(&path, reason);
        let text = match read_text_up_to(domain.driver(), &path, CATALOG_BYTES_MAX).await {
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                Err(corrupt("the file is missing".to_owned()))
            }
            text => text,
        };
        let catalog: Catalog = serde_json::from_str(&text?).map_err(|error| corrupt(error.to_string()))?;
        sections.push(catalog.contents);
        if section == 0 {
            last = catalog.sections;
        }
        section += 1;
    }
    Ok(sections)
}

/// Returns the first difference of each placement that has one.
pub(crate) async fn compare_catalog<D: DomainDriver>(
    domain: &FileDomain<D>,
    catalog: &str,
) -> Result<Vec<Finding>, DomainError> {
    // The member parses the catalog too, and refuses one that does not parse.
    let Ok(Catalog { contents, .. }) = serde_json::from_str(catalog) else { return Ok(Vec::new()) };
    let mut findings = Vec::new();
    for (_, disk) in contents.disks() {
        let difference = match compare_disk(domain, &disk).await {
            Ok(difference) => difference,
            // A finding would make the disk illegal.
            Err(error) if error.is_unreadable() => return Err(error),
            Err(error) => Some((FindingReason::Unreadable, error.to_string())),
        };
        if let Some(difference) = difference {
            findings.push(disk.finding(difference));
        }
    }
    Ok(findings)
}

async fn compare_disk<D: DomainDriver>(
    domain: &FileDomain<D>,
    listed: &ListedDisk<'_>,
) -> Result<Option<Difference>, DomainError> {
    let disk = listed.disk;
    let is_there = match domain.placement_mark(disk.placement).await {
        // The detach removed the mark.
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => true,
        mark => mark?.is_some_and(|mark| mark.placement == disk.placement),
    };
    if !is_there {
        return Ok(Some((FindingReason::PlacementMissing, "its directory is missing or was replaced".to_owned())));
    }
    let (names, files) = volumes_of(domain, &domain.placement(disk.placement)?, Details::Yes).await?;
    Ok(listed.compare(&names, &files))
}

fn compare_volume(row: &CatalogVolume, file: &FoundVolume, is_leaf: bool) -> Option<Difference> {
    let (format, size, recorded) = match row.format {
        // oVirt does not pad raw files.
        CatalogFormat::Raw if file.file_bytes == row.virtual_size => {
            (VolumeFormat::Raw, file.file_bytes, row.virtual_size)
        }
        CatalogFormat::Raw => {
            (VolumeFormat::Raw, file.file_bytes, row.virtual_size.checked_next_multiple_of(RAW_ALIGNMENT)?)
        }
        CatalogFormat::Qcow2 => (VolumeFormat::Qcow2, file.image_bytes, row.virtual_size),
    };
    // A missing `.meta` file says nothing about the data, and `sdm volume repair` rewrites it.
    if let Ok(metadata) = &file.metadata {
        if (metadata.format, metadata.parent) != (format, row.parent) {
            return Some((FindingReason::MetadataWrong, "has another format or parent in its .meta file".to_owned()));
        }
        if metadata.illegal && row.legal {
            return Some((FindingReason::MetadataWrong, "is ILLEGAL in its .meta file".to_owned()));
        }
    }
    // An interrupted resize can leave a frozen volume larger than its row.
    if size < recorded || (size > recorded && is_leaf) {
        return Some((FindingReason::SizeWrong, format!("has a virtual size of {size} bytes, not {recorded}")));
    }
    if row.has_checksum() && file.file_bytes != row.file_size {
        let words = format!("was written: its file has {} bytes, not {}", file.file_bytes, row.file_size);
        return Some((FindingReason::HashWrong, words));
    }
    None
}
