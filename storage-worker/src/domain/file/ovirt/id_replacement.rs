//! Gives new ids to images and volumes whose ids the cluster has in another domain. oVirt keeps the copies of a template
//! under the same ids, but the catalog identifies a volume by its id alone.
//!
//! No data is copied. The new name is a hard link, and the old one is removed last, so a guest's chain is complete after
//! every step. New ids derive from the old ones, so a later attempt recognizes and finishes an interrupted replacement.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use sdm_proto::ids::DomainId;
use sdm_proto::ovirt::replacement_id;
use uuid::Uuid;

use crate::domain::Domain;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::AdoptImages;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Qcow2Error;

use crate::domain::DomainError;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::volume_metadata::VolumeMetadata;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;
use crate::domain::file::placement::write_meta::known_metadata;
use crate::domain::file::small_files::atomic_replace::StagedFile;
use crate::domain::file::small_files::lease_files::ensure_volume_lease;
use crate::domain::file::small_files::lease_files::lease_name;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::ovirt_image::parse_backing;

pub(crate) struct IdReplacement<'d, D> {
    domain: &'d FileDomain<D>,
    attempt: &'d str,
    /// The new id for each old one.
    ids: BTreeMap<Uuid, Uuid>,
    /// The old name for each new one.
    originals: BTreeMap<String, String>,
}

fn new_id<D: DomainDriver>(domain: &FileDomain<D>, old: Uuid) -> Uuid {
    replacement_id(DomainId::from_uuid(domain.root().domain), old)
}

impl<'d, D: DomainDriver> IdReplacement<'d, D> {
    pub fn new(domain: &'d FileDomain<D>, order: &'d AdoptImages) -> Self {
        let ids: BTreeMap<_, _> = order.replaced_ids.iter().map(|old| (*old, new_id(domain, *old))).collect();
        let originals = ids.iter().map(|(old, new)| (new.to_string(), old.to_string())).collect();
        Self { domain, attempt: &order.attempt, ids, originals }
    }

    /// The name that a directory had before its id was replaced.
    pub fn original(&self, name: &str) -> String {
        self.originals.get(name).map_or(name, String::as_str).to_owned()
    }

    /// Replaces the ids in one image directory, and returns its name afterwards. The caller syncs `images/`.
    pub async fn apply(&self, image: Uuid) -> Result<Uuid, DomainError> {
        let driver = self.domain.driver();
        let directory = self.domain.placement(image)?;
        // oVirt can copy a template into the domain again after its ids were replaced. The state skips that copy.
        if let Some(new) = self.ids.get(&image)
            && driver.stat(&self.domain.placement(*new)?).await?.is_some()
        {
            return Ok(image);
        }
        let entries = driver.list(&directory).await?;
        let files = entries.iter().filter(|entry| entry.kind == EntryKind::File);
        let volumes: BTreeSet<Uuid> = files.filter_map(|entry| Some(parse_backing(&entry.name)?.1)).collect();
        let pairs = volumes.iter().map(|old| (*old, new_id(self.domain, *old)));
        let renamed: BTreeMap<_, _> =
            pairs.filter(|(old, new)| self.ids.contains_key(old) || volumes.contains(new)).collect();
        if renamed.is_empty() && !self.ids.contains_key(&image) && !self.has_old_owner(&directory, &volumes).await? {
            return Ok(image);
        }
        let ids: BTreeMap<_, _> = self.ids.iter().chain(&renamed).map(|(old, new)| (*old, *new)).collect();
        // The mark of an earlier reading has the old ids.
        remove(driver, &directory.join(MARK)?).await?;
        let path = |volume: &Uuid| directory.join(&volume.to_string());
        for (old, new) in &renamed {
            match driver.link(&path(old)?, &path(new)?).await {
                Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
                linked => linked?,
            }
            // A lease contains the id of its volume, so it cannot be linked.
            if driver.stat(&directory.join(&lease_name(*old))?).await?.is_some() {
                ensure_volume_lease(self.domain, image, *new, self.attempt).await?;
            }
        }
        driver.sync_directory(&directory).await?;
        for volume in &volumes {
            if self.rewrite_metadata(&directory, *volume, &ids).await? == Some(VolumeFormat::Qcow2) {
                self.rewrite_header(image, *volume, &ids).await?;
            }
        }
        driver.sync_directory(&directory).await?;
        for old in renamed.keys() {
            for name in [format!("{old}.meta"), lease_name(*old), old.to_string()] {
                remove(driver, &directory.join(&name)?).await?;
            }
        }
        driver.sync_directory(&directory).await?;
        let Some(new) = ids.get(&image) else { return Ok(image) };
        driver.rename(&directory, &images().join(&new.to_string())?).await?;
        Ok(*new)
    }

    /// Whether IMAGE in a `.meta` file is an old id. In a clone, that can be the only one.
    async fn has_old_owner(&self, directory: &EntryPath, volumes: &BTreeSet<Uuid>) -> Result<bool, DomainError> {
        if self.ids.is_empty() {
            return Ok(false);
        }
        for volume in volumes {
            let known = known_metadata(self.domain.driver(), directory, *volume).await?;
            if known.is_some_and(|known| self.ids.contains_key(&known.image)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes a volume's `.meta` file under its new id, with only IMAGE and PUUID changed. Returns its format.
    async fn rewrite_metadata(
        &self,
        directory: &EntryPath,
        volume: Uuid,
        ids: &BTreeMap<Uuid, Uuid>,
    ) -> Result<Option<VolumeFormat>, DomainError> {
        let driver = self.domain.driver();
        let text = match read_text(driver, &directory.join(&format!("{volume}.meta"))?).await {
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => return Ok(None),
            text => text?,
        };
        let replace = |line: &str| {
            let (key, value) = line.split_once('=').filter(|(key, _)| ["IMAGE", "PUUID"].contains(key))?;
            Some(format!("{key}={}\n", ids.get(&value.trim().parse().ok()?)?))
        };
        let changed: String = text.split_inclusive('\n').map(|line| replace(line).unwrap_or(line.to_owned())).collect();
        if changed != text || ids.contains_key(&volume) {
            let name = format!("{}.meta", ids.get(&volume).unwrap_or(&volume));
            let staged = StagedFile::of(directory, &name, self.attempt)?;
            staged.write(driver, changed.as_bytes()).await?;
            staged.publish(driver, Ok(())).await?;
        }
        Ok(VolumeMetadata::decode(&text).ok().map(|metadata| metadata.format))
    }

    async fn rewrite_header(&self, image: Uuid, volume: Uuid, ids: &BTreeMap<Uuid, Uuid>) -> Result<(), DomainError> {
        let directory = self.domain.placement(image)?;
        let file = self.domain.driver().open(&directory.join(&volume.to_string())?, OpenHow::READ).await?;
        // An earlier attempt may have changed the name without a sync, and the old parent is about to be removed.
        file.sync()?;
        let backing = match qcow2::read_foreign_header(&file) {
            Err(Qcow2Error::Storage(error)) => return Err(error.into()),
            header => header.ok().and_then(|header| parse_backing(&header.backing?)),
        };
        match backing {
            Some((named, parent)) if named.iter().chain([&parent]).any(|id| ids.contains_key(id)) => {
                rename_backing(self.domain, image, volume, *ids.get(&parent).unwrap_or(&parent)).await
            }
            _ => Ok(()),
        }
    }
}

/// Makes a volume's header name its parent by this id alone.
pub(crate) async fn rename_backing<D: DomainDriver>(
    domain: &FileDomain<D>,
    image: Uuid,
    volume: Uuid,
    parent: Uuid,
) -> Result<(), DomainError> {
    let file = domain.change_volume(image, volume).await?;
    file.lock_as_writer()?;
    qcow2::rename_backing(&*file, &parent.to_string()).map_err(|error| match error {
        Qcow2Error::Storage(error) => error.into(),
        error => DomainError::corrupt(file.entry(), error),
    })
}
