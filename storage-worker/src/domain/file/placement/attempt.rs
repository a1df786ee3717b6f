//! Builds a placement in a dot directory and publishes it with one rename.
//!
//! ```text
//!  begin ──► files, .meta, .lease ──► mark (.sdm) ──► fsync all ──► rename ──► fsync images/
//! ```
//! A crash at any point leaves either the dot directory, which only this token uses, or the complete placement.

use std::sync::OnceLock;

use sdm_proto::failpoint;
use uuid::Uuid;

use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::EntryKind;
use crate::driver::EntryPath;
use crate::driver::OpenHow;
use crate::driver::StorageErrorKind;
use crate::order::NewPlacement;
use crate::order::ResumePoint;
use crate::order::VolumeReport;
use crate::order::VolumeSpec;

use super::delete::remove_contents;
use super::template::template_of;
use super::write_meta::known_metadata;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::file::DIRECTORY_MODE;
use crate::domain::file::FILE_MODE;
use crate::domain::file::formats::names::DotName;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::volume_metadata::Legality;
use crate::domain::file::formats::volume_metadata::VolumeMetadata;
use crate::domain::file::open::Domain;
use crate::domain::file::open::images;
use crate::domain::file::small_files::lease_files::ensure_volume_lease;
use crate::domain::file::small_files::lease_files::lease_name;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::file::small_files::whole_file::write_unsynced;

#[derive(Debug)]
pub struct Attempt<'d, D> {
    domain: &'d Domain<D>,
    order: &'d NewPlacement,
    directory: EntryPath,
    published: EntryPath,
    /// The directory from which volumes were linked.
    source: OnceLock<EntryPath>,
    mirror_target: OnceLock<()>,
}

impl<D: DomainDriver> Domain<D> {
    /// Reads the mark of a published placement; `None` if the placement does not exist.
    ///
    /// # Errors
    /// The entry is not a directory or has no valid mark.
    pub async fn placement_mark(&self, placement: Uuid) -> Result<Option<PlacementMark>, DomainError> {
        read_mark(self, &self.image(&placement.to_string())?).await
    }

    /// Verifies that a published placement was created under `token`. If `token` is empty, the mark must belong to this
    /// pool and derive the placement's name.
    pub async fn require_placement(&self, placement: Uuid, token: &str) -> Result<PlacementMark, DomainError> {
        let directory = self.image(&placement.to_string())?;
        let mark = read_mark(self, &directory).await?;
        let mark = mark.ok_or_else(|| DomainError::PlacementMissing(directory.to_string()))?;
        if token.is_empty() {
            self.require_derived(&directory, &mark, placement)?;
        } else {
            require_origin(&directory, &mark, placement, token)?;
        }
        Ok(mark)
    }

    /// Verifies that the mark's token and cluster derive the placement's name, which is unique to them.
    fn require_derived(&self, directory: &EntryPath, mark: &PlacementMark, placement: Uuid) -> Result<(), DomainError> {
        if self.knows_pool(mark.pool) && mark.matches(placement) {
            return Ok(());
        }
        Err(DomainError::EvidenceMismatch {
            entry: directory.to_string(),
            expected: "a token of this pool that matches the directory name".to_owned(),
            found: format!("{} of cluster {} and pool {}", mark.token, mark.cluster, mark.pool),
        })
    }

    /// Opens a volume of a published placement for small changes in place.
    pub async fn change_volume(&self, placement: Uuid, volume: Uuid) -> Result<D::File, DomainError> {
        let path = self.image(&placement.to_string())?.join(&volume.to_string())?;
        Ok(self.driver().open(&path, OpenHow::CHANGE_VOLUME).await?)
    }

    /// Opens a volume of a published placement for reading.
    pub async fn open_volume(&self, placement: Uuid, volume: Uuid) -> Result<D::File, DomainError> {
        let path = self.image(&placement.to_string())?.join(&volume.to_string())?;
        Ok(self.driver().open(&path, OpenHow::READ_VOLUME).await?)
    }
}

/// Verifies both the token and the placement id in a mark, because a token alone can repeat after a restore.
pub(crate) fn require_origin(
    directory: &EntryPath,
    mark: &PlacementMark,
    placement: Uuid,
    token: &str,
) -> Result<(), DomainError> {
    if mark.token == token && mark.placement == placement {
        return Ok(());
    }
    Err(DomainError::EvidenceMismatch {
        entry: directory.to_string(),
        expected: token.to_owned(),
        found: if mark.token == token {
            format!("{token} of placement {}", mark.placement)
        } else {
            mark.token.clone()
        },
    })
}

/// `None` when the directory is not there.
pub(crate) async fn read_mark<D: DomainDriver>(
    domain: &Domain<D>,
    directory: &EntryPath,
) -> Result<Option<PlacementMark>, DomainError> {
    if domain.driver().stat(directory).await?.is_none() {
        return Ok(None);
    }
    let entry = directory.join(MARK)?;
    let text = read_text(domain.driver(), &entry).await?;
    let mark = serde_json::from_str(&text)
        .map_err(|error| DomainError::Corrupt { entry: entry.to_string(), reason: error.to_string() })?;
    Ok(Some(mark))
}

impl<'d, D: DomainDriver> Attempt<'d, D> {
    /// Returns the recorded result if this attempt has already published the placement.
    ///
    /// # Errors
    /// When another process's placement is under the name.
    pub async fn published_already(
        domain: &Domain<D>,
        order: &NewPlacement,
    ) -> Result<Option<Vec<VolumeReport>>, DomainError> {
        let Some(mark) = domain.placement_mark(order.placement).await? else { return Ok(None) };
        require_origin(&domain.image(&order.placement.to_string())?, &mark, order.placement, &order.token)?;
        // The rename may be visible but not yet durable.
        domain.driver().sync_directory(&images()).await?;
        Ok(Some(mark.volumes))
    }

    /// Creates the dot directory, or empties what an earlier run of the same attempt left. Fails if the directory holds
    /// an unknown entry.
    pub async fn begin(domain: &'d Domain<D>, order: &'d NewPlacement) -> Result<Self, DomainError> {
        let attempt = Self::of(domain, order)?;
        match domain.driver().create_directory(&attempt.directory, DIRECTORY_MODE).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {
                remove_contents(domain.driver(), &attempt.directory).await?;
            }
            answer => answer?,
        }
        Ok(attempt)
    }

    /// Moves volumes from the directory of an earlier attempt into this one, so that no other attempt can get them.
    /// Returns `false` if one is gone: that attempt published it, or the collector or another attempt took it.
    pub async fn take_over(&self, point: &ResumePoint) -> Result<bool, DomainError> {
        let driver = self.domain.driver();
        let earlier = self.domain.image(point.dot_name.parse::<DotName>()?.as_str())?;
        for name in point.volumes().map(|volume| volume.to_string()) {
            match driver.rename(&earlier.join(&name)?, &self.directory.join(&name)?).await {
                Err(error) if error.is(StorageErrorKind::NotFound) => return Ok(false),
                renamed => renamed?,
            }
        }
        driver.sync_directory(&self.directory).await?;
        Ok(true)
    }

    fn of(domain: &'d Domain<D>, order: &'d NewPlacement) -> Result<Self, DomainError> {
        let dot: DotName = order.dot_name.parse()?;
        let directory = domain.image(dot.as_str())?;
        let published = domain.image(&order.placement.to_string())?;
        Ok(Self { domain, order, directory, published, source: OnceLock::new(), mirror_target: OnceLock::new() })
    }

    /// Has the mark record that QEMU fills the leaf after the placement is published.
    pub fn set_mirror_target(&self) {
        let _ = self.mirror_target.set(());
    }

    /// Opens the volume that an earlier attempt was writing, after all writes of its process have completed.
    pub async fn resume_volume(&self, volume: Uuid) -> Result<D::File, DomainError> {
        let path = self.directory.join(&volume.to_string())?;
        let file = self.domain.driver().open(&path, OpenHow::RESUME_VOLUME).await?;
        // Over NFS direct writes outlive their process; a read through the page cache waits for them (Linux,
        // `nfs_start_io_read`). The sync waits for all others.
        file.read_at(&mut [0], 0)?;
        file.sync()?;
        Ok(file)
    }

    /// Creates a small volume's file under its final name, for writing through the page cache.
    pub async fn create_empty_volume(&self, volume: Uuid) -> Result<D::File, DomainError> {
        let path = self.directory.join(&volume.to_string())?;
        Ok(self.domain.driver().open(&path, OpenHow::create(FILE_MODE)).await?)
    }

    /// Opens a linked volume for small changes in place. The changes affect all of its hard links.
    pub async fn change_volume(&self, volume: Uuid) -> Result<D::File, DomainError> {
        let path = self.directory.join(&volume.to_string())?;
        Ok(self.domain.driver().open(&path, OpenHow::CHANGE_VOLUME).await?)
    }

    /// Creates a volume's file under its final name.
    pub async fn create_volume(&self, volume: Uuid) -> Result<D::File, DomainError> {
        let path = self.directory.join(&volume.to_string())?;
        Ok(self.domain.driver().open(&path, OpenHow::create_volume(FILE_MODE)).await?)
    }

    /// Hard-links a volume of a published placement into this one. Returns `false` if the file system cannot link it.
    pub async fn link_volume(&self, from: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        let directory = self.domain.image(&from.to_string())?;
        let source = self.source.get_or_init(|| directory).join(&volume.to_string())?;
        let target = self.directory.join(&volume.to_string())?;
        match self.domain.driver().link(&source, &target).await {
            Ok(()) => {}
            Err(error) if error.is(StorageErrorKind::OtherFileSystem) || error.is(StorageErrorKind::TooManyLinks) => {
                return Ok(false);
            }
            // A retransmitted link can report EEXIST although it succeeded. No other process creates names in this
            // directory.
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
            Err(error) => return Err(error.into()),
        }
        // Another process may have replaced the source between the check and the link.
        match self.domain.driver().stat(&target).await? {
            Some(found) if found.kind == EntryKind::File => self.link_lease(from, volume).await.map(|()| true),
            Some(found) => Err(DomainError::UnexpectedEntry { entry: target.to_string(), kind: found.kind }),
            None => Err(DomainError::PlacementMissing(target.to_string())),
        }
    }

    /// All links of a volume share one lease file, so that one lease covers them all.
    async fn link_lease(&self, from: Uuid, volume: Uuid) -> Result<(), DomainError> {
        if !self.domain.has_leases().await? {
            return Ok(());
        }
        let (driver, name) = (self.domain.driver(), lease_name(volume));
        let source = self.domain.image(&from.to_string())?.join(&name)?;
        if driver.stat(&source).await?.is_none_or(|found| found.bytes == 0) {
            ensure_volume_lease(self.domain, from, volume, &self.order.token).await?;
        }
        match driver.link(&source, &self.directory.join(&name)?).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => Ok(()),
            linked => Ok(linked?),
        }
    }

    /// Writes the `.meta` and `.lease` of each volume and the mark, and makes everything durable. `unsynced`: files of the placement
    /// that are not durable yet.
    pub async fn complete(&self, volumes: &[VolumeReport], mut unsynced: Vec<D::File>) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        self.write_metadata(volumes, &mut unsynced).await?;
        let root = self.domain.root();
        if self.domain.has_leases().await? {
            for spec in &self.order.volumes {
                match self.domain.volume_lease(&self.directory, spec.volume)?.write_unsynced(driver).await {
                    // A linked volume has its lease already.
                    Err(error) if error.is_storage(StorageErrorKind::AlreadyExists) => {}
                    written => unsynced.push(written?),
                }
            }
        }
        let mark = PlacementMark {
            pool: root.pool,
            cluster: root.cluster,
            epoch: root.epoch,
            domain: root.domain,
            placement: self.order.placement,
            token: self.order.token.clone(),
            transaction: self.order.transaction.clone(),
            disk: self.order.disk,
            volumes: volumes.to_vec(),
            mirror_target: self.mirror_target.get().is_some(),
        };
        let mark = serde_json::to_vec(&mark)
            .map_err(|error| DomainError::Corrupt { entry: MARK.to_owned(), reason: error.to_string() })?;
        unsynced.push(write_unsynced(driver, &self.directory.join(MARK)?, &mark).await?);
        // Write all files before the first sync, so that one journal commit covers them all.
        for file in unsynced {
            file.sync()?;
        }
        Ok(driver.sync_directory(&self.directory).await?)
    }

    /// Publishes the completed placement by renaming it.
    ///
    /// # Errors
    /// After a storage error the placement may be published but not durable. Running the same attempt again resolves
    /// that.
    pub async fn publish(self) -> Result<(), DomainError> {
        if failpoint::skips("plant.visible-early") {
            return Ok(());
        }
        self.rename().await?;
        Ok(self.domain.driver().sync_directory(&images()).await?)
    }

    /// A retransmitted rename can report ENOENT although it succeeded, so the mark under the new name decides.
    async fn rename(&self) -> Result<(), DomainError> {
        match self.domain.driver().rename(&self.directory, &self.published).await {
            Err(error) if error.is(StorageErrorKind::NotFound) => {
                let mark = self.domain.placement_mark(self.order.placement).await?;
                if mark.is_some_and(|mark| mark.token == self.order.token) { Ok(()) } else { Err(error.into()) }
            }
            answer => Ok(answer?),
        }
    }

    async fn write_metadata(&self, reports: &[VolumeReport], unsynced: &mut Vec<D::File>) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let mut disk_type = self.order.disk_type.code().to_owned();
        for (spec, report) in self.order.volumes.iter().zip(reports) {
            let name = format!("{}.meta", spec.volume);
            let path = self.directory.join(&name)?;
            let known = match self.source.get() {
                Some(source) => known_metadata(driver, source, spec.volume).await?,
                None => None,
            };
            // A new volume has the type of the volume below it.
            disk_type = known.as_ref().map_or(disk_type, |known| known.disk_type.clone());
            let mut metadata = self.metadata(spec, report, &disk_type, known.as_ref());
            if let Some(template) = template_of(self.domain, &self.order.volumes, spec, known.as_ref()).await? {
                let source = self.domain.image(&template.image.to_string())?.join(&name)?;
                // The template's file may be due for a rewrite, or belong to another user. A copy then serves until
                // a detach links it.
                if template.legality == metadata.legality {
                    match driver.link(&source, &path).await {
                        Err(error)
                            if matches!(error.kind, StorageErrorKind::NotFound | StorageErrorKind::AccessDenied) => {}
                        Err(error) if !error.is(StorageErrorKind::AlreadyExists) => return Err(error.into()),
                        _ => continue,
                    }
                }
                metadata = VolumeMetadata { legality: metadata.legality, ..template };
            }
            unsynced.push(write_unsynced(driver, &path, metadata.encode().as_bytes()).await?);
        }
        Ok(())
    }

    /// `known` is the volume's `.meta` in the source. It has the values that the catalog does not record.
    fn metadata(
        &self,
        spec: &VolumeSpec,
        report: &VolumeReport,
        disk_type: &str,
        known: Option<&VolumeMetadata>,
    ) -> VolumeMetadata {
        VolumeMetadata {
            virtual_bytes: report.virtual_bytes,
            created_at_s: known.map_or(self.order.created_at_s, |known| known.created_at_s),
            disk_name: self.order.disk_name.clone(),
            disk_description: self.order.disk_description.clone(),
            domain: self.domain.root().domain,
            format: spec.format,
            generation: known.map_or(0, |known| known.generation),
            image: self.order.placement,
            legality: if spec.illegal { Legality::Illegal } else { Legality::Legal },
            parent: spec.parent,
            preallocated: spec.preallocated,
            sequence: spec.sequence,
            role: spec.role,
            disk_type: disk_type.to_owned(),
            states_sectors: self.domain.states_sectors(),
            other_keys: known.map(|known| known.other_keys.clone()).unwrap_or_default(),
        }
    }

    /// Deletes the dot directory of a refused order.
    pub async fn discard(self) -> Result<(), DomainError> {
        remove_contents(self.domain.driver(), &self.directory).await?;
        Ok(self.domain.driver().remove_directory(&self.directory).await?)
    }
}
