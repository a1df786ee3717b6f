//! Builds a placement in a dot directory and publishes it with one rename.
//!
//! ```text
//!  begin ──► files, .meta, .lease ──► mark (.sdm) ──► fsync all ──► rename ──► fsync images/
//! ```
//! A crash at any point leaves either the dot directory, which only this token uses, or the complete placement.

use crate::domain::Domain;
use std::sync::Arc;
use std::sync::OnceLock;
use tonic::async_trait;

use sdm_proto::failpoint;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestFile;
use uuid::Uuid;

use crate::domain::Attempt;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::VolumeReport;

use super::delete::remove_contents;
use super::stable_names::StableNames;
use super::stable_names::encode;
use super::template::template_of;
use super::write_meta::known_metadata;
use super::write_meta::volume_metadata;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::file::DIRECTORY_MODE;
use crate::domain::file::FILE_MODE;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::volume_metadata::VolumeMetadata;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;
use crate::domain::file::small_files::lease_files::ensure_volume_lease;
use crate::domain::file::small_files::lease_files::lease_name;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::file::small_files::whole_file::write_unsynced;

#[derive(Debug)]
pub struct FileAttempt<'d, D> {
    domain: &'d FileDomain<D>,
    order: &'d NewPlacement,
    directory: EntryPath,
    published: EntryPath,
    /// The directory from which volumes were linked.
    source: OnceLock<EntryPath>,
    mirror_target: OnceLock<()>,
}

impl<D: DomainDriver> FileDomain<D> {
    /// Reads the mark of a published placement; `None` if the placement does not exist.
    ///
    /// # Errors
    /// The entry is not a directory or has no valid mark.
    pub async fn placement_mark(&self, placement: Uuid) -> Result<Option<PlacementMark>, DomainError> {
        read_mark(self, &self.placement(placement)?).await
    }

    /// Makes a placement's rename durable, and gives a replica's files their stable names. Idempotent.
    pub(crate) async fn finish_publication(&self, order: &NewPlacement) -> Result<(), DomainError> {
        self.driver().sync_directory(&images()).await?;
        if let Some(manifest) = order.manifest.as_ref().filter(|manifest| manifest.has_stable_names)
            && let Some(names) = StableNames::of(self, order.placement).await?
        {
            names.add(&manifest.vm_files).await?;
        }
        Ok(())
    }

    /// Verifies that the mark's token and cluster derive the placement's name, which is unique to them.
    pub(crate) fn require_derived(
        &self,
        directory: &EntryPath,
        mark: &PlacementMark,
        placement: Uuid,
    ) -> Result<(), DomainError> {
        if self.knows_pool(mark.pool) && mark.matches(placement) {
            return Ok(());
        }
        Err(DomainError::EvidenceMismatch {
            entry: directory.to_string(),
            expected: "a token of this pool that matches the directory name".to_owned(),
            found: format!("{} of cluster {} and pool {}", mark.token, mark.cluster, mark.pool),
        })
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
    domain: &FileDomain<D>,
    directory: &EntryPath,
) -> Result<Option<PlacementMark>, DomainError> {
    if domain.driver().stat(directory).await?.is_none() {
        return Ok(None);
    }
    let entry = directory.join(MARK)?;
    let text = read_text(domain.driver(), &entry).await?;
    let mark = serde_json::from_str(&text).map_err(|error| DomainError::corrupt(&entry, error))?;
    Ok(Some(mark))
}

impl<'d, D: DomainDriver> FileAttempt<'d, D> {
    /// Creates the dot directory, or empties what an earlier run of the same attempt left. Fails if the directory holds
    /// an unknown entry.
    pub async fn begin(domain: &'d FileDomain<D>, order: &'d NewPlacement) -> Result<Self, DomainError> {
        let directory = domain.image(order.temporary_name().parse::<TemporaryName>()?.as_str())?;
        let published = domain.placement(order.placement)?;
        let attempt =
            Self { domain, order, directory, published, source: OnceLock::new(), mirror_target: OnceLock::new() };
        match domain.driver().create_directory(&attempt.directory, DIRECTORY_MODE).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {
                remove_contents(domain.driver(), &attempt.directory).await?;
            }
            answer => answer?,
        }
        Ok(attempt)
    }

    /// All links of a volume share one lease file, so that one lease covers them all.
    async fn link_lease(&self, from: Uuid, volume: Uuid) -> Result<(), DomainError> {
        if !self.domain.has_leases().await? {
            return Ok(());
        }
        let driver = self.domain.driver();
        let name = lease_name(volume);
        let source = self.domain.placement(from)?.join(&name)?;
        if driver.stat(&source).await?.is_none_or(|found| found.bytes == 0) {
            ensure_volume_lease(self.domain, from, volume, &self.order.token).await?;
        }
        match driver.link(&source, &self.directory.join(&name)?).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => Ok(()),
            linked => Ok(linked?),
        }
    }

    /// A retransmitted rename can report ENOENT although it succeeded, so the mark under the new name decides.
    async fn rename(&self) -> Result<(), DomainError> {
        match self.domain.driver().rename(&self.directory, &self.published).await {
            Err(error) if error.is(StorageErrorKind::NotFound) => {
                let mark = self.domain.placement_mark(self.order.placement).await?;
                match mark {
                    Some(mark) if mark.token == self.order.token => mark.require_transaction(&self.order.transaction),
                    Some(_) | None => Err(error.into()),
                }
            }
            answer => Ok(answer?),
        }
    }

    /// Writes to an open file succeed after somebody has removed it, as a cleaner of temporary files may during a pause.
    async fn require_volumes(&self, reports: &[VolumeReport]) -> Result<(), DomainError> {
        let entries = self.domain.driver().list(&self.directory).await?;
        for name in reports.iter().map(|report| report.volume.to_string()) {
            if entries.iter().all(|entry| entry.name != name) {
                return Err(DomainError::PlacementMissing(self.directory.join(&name)?.to_string()));
            }
        }
        Ok(())
    }

    /// The metadata that the source has for a volume.
    async fn known_metadata(&self, volume: Uuid) -> Result<Option<VolumeMetadata>, DomainError> {
        match self.source.get() {
            Some(source) => known_metadata(self.domain.driver(), source, volume).await,
            None => Ok(None),
        }
    }

    /// `None` for a linked volume, which has its lease already.
    async fn write_lease(&self, volume: Uuid) -> Result<Option<D::File>, DomainError> {
        match self.domain.volume_lease(&self.directory, volume)?.write_unsynced(self.domain.driver()).await {
            Err(error) if error.is_storage(StorageErrorKind::AlreadyExists) => Ok(None),
            written => written.map(Some),
        }
    }

    /// Links the `.meta` file of a template, and returns the paths and contents of the others.
    async fn metadata_files(&self, reports: &[VolumeReport]) -> Result<Vec<(EntryPath, Vec<u8>)>, DomainError> {
        let driver = self.domain.driver();
        let reads = self.order.volumes.iter().map(|spec| self.known_metadata(spec.volume)).collect();
        let known = driver.overlap().all(reads).await;
        let mut files = Vec::new();
        let mut disk_type = self.order.disk_type.code().to_owned();
        for ((spec, report), known) in self.order.volumes.iter().zip(reports).zip(known) {
            let name = format!("{}.meta", spec.volume);
            let path = self.directory.join(&name)?;
            let known = known?;
            // A new volume has the type of the volume below it.
            disk_type = known.as_ref().map_or(disk_type, |known| known.disk_type.clone());
            let mut metadata = VolumeMetadata {
                virtual_bytes: report.virtual_bytes,
                created_at_s: known.as_ref().map_or(self.order.created_at_s, |known| known.created_at_s),
                disk_name: self.order.disk_name.clone(),
                disk_description: self.order.disk_description.clone(),
                disk_type: disk_type.clone(),
                ..volume_metadata(self.domain, self.order.placement, spec, known.as_ref())
            };
            if let Some(template) = template_of(self.domain, &self.order.volumes, spec, known.as_ref()).await? {
                let source = self.domain.placement(template.image)?.join(&name)?;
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
            files.push((path, metadata.encode().into_bytes()));
        }
        Ok(files)
    }
}

#[async_trait]
impl<D: DomainDriver> Attempt for FileAttempt<'_, D> {
    async fn create_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        self.domain.open_in(&self.directory, volume, OpenHow::create_volume(FILE_MODE)).await
    }

    async fn create_empty_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        self.domain.open_in(&self.directory, volume, OpenHow::create(FILE_MODE)).await
    }

    async fn share_volume(&self, from: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        let directory = self.domain.placement(from)?;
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

    async fn change_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        self.domain.open_in(&self.directory, volume, OpenHow::CHANGE_VOLUME).await
    }

    fn own_checkpoint(&self, point: ResumePoint) -> ResumePoint {
        ResumePoint { temporary_name: self.order.temporary_name(), placement: self.order.placement, ..point }
    }

    async fn take_over(&self, point: &ResumePoint) -> Result<bool, DomainError> {
        let driver = self.domain.driver();
        let earlier = self.domain.image(point.temporary_name.parse::<TemporaryName>()?.as_str())?;
        for name in point.volumes().map(|volume| volume.to_string()) {
            match driver.rename(&earlier.join(&name)?, &self.directory.join(&name)?).await {
                Err(error) if error.is(StorageErrorKind::NotFound) => return Ok(false),
                renamed => renamed?,
            }
        }
        driver.sync_directory(&self.directory).await?;
        Ok(true)
    }

    async fn resume_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        let file = self.domain.open_in(&self.directory, volume, OpenHow::RESUME_VOLUME).await?;
        // Over NFS direct writes outlive their process; a read through the page cache waits for them (Linux,
        // `nfs_start_io_read`). The sync waits for all others.
        file.read_at(&mut [0], 0)?;
        file.sync()?;
        Ok(file)
    }

    fn set_mirror_target(&self) {
        let _ = self.mirror_target.set(());
    }

    async fn complete(
        &self,
        volumes: &[VolumeReport],
        mut unsynced: Vec<Arc<dyn DomainFile>>,
    ) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let overlap = driver.overlap();
        // On NFS, this keeps the volumes' times before that of the mark.
        for file in &unsynced {
            file.begin_sync();
        }
        let (files, has_leases) = overlap.both(self.metadata_files(volumes), self.domain.has_leases()).await;
        let mut files = files?;
        if has_leases? {
            let writes = self.order.volumes.iter().map(|spec| self.write_lease(spec.volume)).collect();
            for written in overlap.all(writes).await {
                unsynced.extend(written?.map(|file| Arc::new(file) as Arc<dyn DomainFile>));
            }
        }
        if let Some(manifest) = self.order.manifest.as_deref() {
            let file = |report: &VolumeReport| ManifestFile {
                file: report.volume,
                digest: report.digest,
                bytes: Some(report.file_bytes),
                name: None,
            };
            let manifest =
                Manifest { files: volumes.iter().map(file).collect(), vm_files: Vec::new(), ..manifest.clone() };
            files.push((self.directory.join(MANIFEST_FILE)?, encode(&manifest)?));
        }
        let mark = PlacementMark {
            mirror_target: self.mirror_target.get().is_some(),
            ..PlacementMark::new(self.order, volumes)
        };
        let mark = serde_json::to_vec(&mark).map_err(|error| DomainError::corrupt(MARK, error))?;
        files.push((self.directory.join(MARK)?, mark));
        // Write all files before the first sync, so that one journal commit covers them all.
        let writes = files.iter().map(|(path, bytes)| write_unsynced(driver, path, bytes)).collect();
        for written in overlap.all(writes).await {
            unsynced.push(Arc::new(written?));
        }
        let syncs = unsynced.into_iter().map(|file| async move { file.sync() }).collect();
        let syncs = overlap.both(overlap.all(syncs), driver.sync_directory(&self.directory));
        // The volumes are checked only now, because the opening of each file above waits while the job is paused.
        let ((files_synced, directory_synced), present) = overlap.both(syncs, self.require_volumes(volumes)).await;
        for synced in files_synced.into_iter().chain([directory_synced]) {
            synced?;
        }
        present
    }

    async fn publish(self: Box<Self>) -> Result<(), DomainError> {
        if failpoint::skips("plant.visible-early") {
            return Ok(());
        }
        self.rename().await?;
        self.domain.finish_publication(self.order).await?;
        self.domain.require_same_storage()
    }

    async fn discard(self: Box<Self>) -> Result<(), DomainError> {
        remove_contents(self.domain.driver(), &self.directory).await?;
        Ok(self.domain.driver().remove_directory(&self.directory).await?)
    }
}
