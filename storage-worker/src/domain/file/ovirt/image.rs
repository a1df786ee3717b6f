//! Reads one image directory that oVirt created. Read-only.

use crate::domain::ovirt_image::Layer;
use crate::domain::ovirt_image::ReadImage;
use crate::domain::ovirt_image::VOLUMES_MAX;
use crate::domain::ovirt_image::assess;
use crate::domain::ovirt_image::chain_of;
use crate::domain::ovirt_image::skipped;
use std::collections::BTreeMap;

use uuid::Uuid;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::VolumeRole;

use crate::domain::DomainError;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::is_plain_uuid;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;
use crate::domain::file::placement::write_meta::read_metadata;

/// Reads the image directories of one domain.
pub(crate) struct ImageReader<'d, D> {
    domain: &'d FileDomain<D>,
    /// How many directories have each volume. It is read only if a `.meta` file and a link count disagree.
    directories: Option<BTreeMap<Uuid, u32>>,
}

impl<'d, D: DomainDriver> ImageReader<'d, D> {
    pub fn new(domain: &'d FileDomain<D>) -> Self {
        Self { domain, directories: None }
    }

    /// # Errors
    /// The storage fails, or a process writes one of the volumes.
    pub async fn read(&mut self, image: Uuid) -> Result<ReadImage, DomainError> {
        let name = image.to_string();
        let directory = self.domain.image(&name)?;
        let mut files = BTreeMap::<Uuid, bool>::new();
        let mut notes = Vec::new();
        for entry in self.domain.driver().list(&directory).await? {
            let file = if entry.kind == EntryKind::File { PlacementFile::of(&entry.name) } else { None };
            match file {
                Some(PlacementFile::Volume) => {
                    if let Some(id) = volume_of(&entry.name) {
                        files.insert(id, true);
                    }
                }
                Some(PlacementFile::Metadata | PlacementFile::Lease) => {
                    if let Some(id) = volume_of(&entry.name) {
                        files.entry(id).or_default();
                    }
                }
                Some(
                    PlacementFile::Mark
                    | PlacementFile::SwitchMark
                    | PlacementFile::Manifest
                    | PlacementFile::StillOpen,
                ) => {}
                Some(PlacementFile::NextMetadata) => notes.push(format!("{} is left over from a write", entry.name)),
                None => notes.push(format!("unknown entry {}", entry.name.escape_debug())),
            }
        }
        if files.len() > VOLUMES_MAX {
            return Ok(skipped(&name, &format!("it has {} volumes; the limit is {VOLUMES_MAX}", files.len())));
        }
        let mut layers = Vec::new();
        let mut problems = Vec::new();
        for (id, exists) in files {
            let layer = if exists { self.layer(&directory, id).await? } else { Err("its file is missing".to_owned()) };
            match layer {
                Ok(layer) => layers.push(layer),
                Err(why) => problems.push(format!("volume {id} is half made: {why}")),
            }
        }
        let chain = match chain_of(&layers) {
            Ok(chain) => chain,
            Err(why) => return Ok(skipped(&name, problems.first().unwrap_or(&why))),
        };
        let Some(top) = chain.last() else {
            return Ok(skipped(&name, problems.first().map_or("it has no volumes", String::as_str)));
        };
        let is_shared =
            top.metadata.role == VolumeRole::Shared || (top.stat.links > 1 && self.is_linked(top.id).await?);
        if is_shared && chain.len() == 1 && top.metadata.image != image {
            let original = self.domain.placement(top.metadata.image)?.join(&top.id.to_string())?;
            if self.domain.driver().stat(&original).await?.is_some() {
                return Ok(skipped(&name, &format!("it is a half-made clone of template {}", top.metadata.image)));
            }
        }
        Ok(assess(image, &layers, &chain, is_shared, problems, notes))
    }

    /// Reads a volume, or says why its format is unknown.
    async fn layer(&self, directory: &EntryPath, id: Uuid) -> Result<Result<Layer, String>, DomainError> {
        let driver = self.domain.driver();
        let metadata = match read_metadata(driver, directory, id).await {
            Err(DomainError::Corrupt { reason, .. }) => {
                return Ok(Err(format!("its .meta file is invalid ({reason})")));
            }
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                return Ok(Err("it has no .meta file".to_owned()));
            }
            metadata => metadata?,
        };
        let file = driver.open(&directory.join(&id.to_string())?, OpenHow::READ).await?;
        file.require_unused(ImageUsers::Writers)?;
        Layer::read(id, metadata, &file, |id| id)
    }

    /// Whether a volume is in several directories, which makes it a template for oVirt.
    async fn is_linked(&mut self, volume: Uuid) -> Result<bool, DomainError> {
        if self.directories.is_none() {
            let driver = self.domain.driver();
            let mut counts = BTreeMap::new();
            for image in driver.list(&images()).await? {
                if image.kind == EntryKind::Directory && is_plain_uuid(&image.name) {
                    let entries = driver.list(&self.domain.image(&image.name)?).await?;
                    for id in entries.iter().filter_map(|entry| entry.name.parse::<Uuid>().ok()) {
                        *counts.entry(id).or_default() += 1;
                    }
                }
            }
            self.directories = Some(counts);
        }
        Ok(self.directories.as_ref().and_then(|counts| counts.get(&volume)).is_some_and(|count| *count > 1))
    }
}
