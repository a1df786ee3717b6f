//! Rewrites the `.meta` files of a published placement after a change of name, size or legality.

use sdm_proto::ovirt::DiskType;
use uuid::Uuid;

use crate::driver::DomainDriver;
use crate::driver::EntryPath;
use crate::driver::StorageErrorKind;
use crate::order::ProjectPlacement;
use crate::order::VolumeSpec;

use super::template::template_of;
use crate::domain::DomainError;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::formats::volume_metadata::DATA_DISK;
use crate::domain::file::formats::volume_metadata::Legality;
use crate::domain::file::formats::volume_metadata::VolumeMetadata;
use crate::domain::file::open::Domain;
use crate::domain::file::small_files::atomic_replace::StagedFile;
use crate::domain::file::small_files::atomic_replace::clear;
use crate::domain::file::small_files::whole_file::read_text;

/// Atomically replaces each `.meta` file that differs from the order. Idempotent.
pub async fn project_placement<D: DomainDriver>(
    domain: &Domain<D>,
    order: &ProjectPlacement,
) -> Result<(), DomainError> {
    domain.require_placement(order.placement, &order.token).await?;
    let directory = domain.image(&order.placement.to_string())?;
    if has_other_chain(domain.driver(), &directory, &order.volumes).await? {
        tracing::warn!(placement = %order.placement, "another program changed the chain; its .meta files are kept");
        return Ok(());
    }
    clear(domain.driver(), &directory, |name| PlacementFile::of(name) == Some(PlacementFile::NextMetadata)).await?;
    let placed = MetaTarget { placement: order.placement, made_by: &order.token, attempt: &order.attempt };
    for spec in &order.volumes {
        // Only the existing file records the creation time, vdsm's operation counter and unknown keys.
        let known = known_metadata(domain.driver(), &directory, spec.volume).await?;
        let mut metadata = metadata(domain, order, spec, known.as_ref());
        if let Some(template) = template_of(domain, &order.volumes, spec, known.as_ref()).await? {
            metadata = VolumeMetadata { legality: metadata.legality, ..template };
        }
        // The DESCRIPTION of an OVF_STORE disk has keys that oVirt needs and sdm does not know.
        if known.as_ref() != Some(&metadata) && metadata.disk_type != DiskType::OvfStore.code() {
            domain.write_metadata(&placed, spec.volume, &metadata).await?;
        }
    }
    // Sync even if nothing was written: an earlier call may have died between its rename and its sync.
    Ok(domain.driver().sync_directory(&directory).await?)
}

/// Whether another program has added a volume or merged the leaf away. The `.meta` files are then the only record of
/// the real chain, and must not be rewritten from the catalog.
pub(crate) async fn has_other_chain<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    chain: &[VolumeSpec],
) -> Result<bool, DomainError> {
    let entries = driver.list(directory).await?;
    let found: Vec<Uuid> = entries.iter().filter_map(|entry| volume_of(&entry.name)).collect();
    let is_foreign = |id: &Uuid| chain.iter().all(|spec| spec.volume != *id);
    Ok(found.iter().any(is_foreign) || chain.last().is_some_and(|leaf| !found.contains(&leaf.volume)))
}

fn metadata<D: DomainDriver>(
    domain: &Domain<D>,
    order: &ProjectPlacement,
    spec: &VolumeSpec,
    known: Option<&VolumeMetadata>,
) -> VolumeMetadata {
    VolumeMetadata {
        virtual_bytes: spec.virtual_bytes.or(known.map(|known| known.virtual_bytes)).unwrap_or(0),
        created_at_s: known.map_or(0, |known| known.created_at_s),
        disk_name: order.disk_name.clone(),
        disk_description: order.disk_description.clone(),
        domain: domain.root().domain,
        format: spec.format,
        generation: known.map_or(0, |known| known.generation),
        image: order.placement,
        legality: if spec.illegal { Legality::Illegal } else { Legality::Legal },
        parent: spec.parent,
        preallocated: spec.preallocated,
        sequence: spec.sequence,
        role: spec.role,
        disk_type: known.map_or(DATA_DISK, |known| &known.disk_type).to_owned(),
        states_sectors: domain.states_sectors(),
        other_keys: known.map(|known| known.other_keys.clone()).unwrap_or_default(),
    }
}

fn path(directory: &EntryPath, volume: Uuid, suffix: &str) -> Result<EntryPath, DomainError> {
    Ok(directory.join(&format!("{volume}{suffix}"))?)
}

pub(crate) async fn read_metadata<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    volume: Uuid,
) -> Result<VolumeMetadata, DomainError> {
    let path = path(directory, volume, ".meta")?;
    let text = read_text(driver, &path).await?;
    VolumeMetadata::decode(&text)
        .map_err(|error| DomainError::Corrupt { entry: path.to_string(), reason: error.to_string() })
}

/// `None` if the `.meta` file is missing or corrupt.
pub(crate) async fn known_metadata<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    volume: Uuid,
) -> Result<Option<VolumeMetadata>, DomainError> {
    match read_metadata(driver, directory, volume).await {
        Err(DomainError::Corrupt { .. }) => Ok(None),
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => Ok(None),
        known => known.map(Some),
    }
}

/// A published placement, and the attempt that writes to it.
#[derive(Debug, Clone, Copy)]
pub struct MetaTarget<'o> {
    /// The directory's name under `images/`.
    pub placement: Uuid,
    /// The token that its `.sdm` must carry.
    pub made_by: &'o str,
    /// The token of the attempt that writes.
    pub attempt: &'o str,
}

impl<D: DomainDriver> Domain<D> {
    /// Records a grown volume's size in its `.meta` file. A corrupt file is left for the projection to rewrite.
    pub async fn record_growth(
        &self,
        placed: MetaTarget<'_>,
        volume: Uuid,
        virtual_bytes: u64,
    ) -> Result<(), DomainError> {
        let directory = self.image(&placed.placement.to_string())?;
        let mut metadata = match read_metadata(self.driver(), &directory, volume).await {
            Ok(metadata) => metadata,
            Err(DomainError::Corrupt { entry, reason }) => {
                tracing::warn!(entry, reason, "a volume's .meta file is corrupt and will be rewritten");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if metadata.virtual_bytes < virtual_bytes {
            metadata.virtual_bytes = virtual_bytes;
            metadata.count_operation();
            self.write_metadata(&placed, volume, &metadata).await?;
        }
        Ok(self.driver().sync_directory(&directory).await?)
    }

    /// Replaces a volume's `.meta` file. The caller syncs the directory.
    async fn write_metadata(
        &self,
        placed: &MetaTarget<'_>,
        volume: Uuid,
        metadata: &VolumeMetadata,
    ) -> Result<(), DomainError> {
        let directory = self.image(&placed.placement.to_string())?;
        let staged = StagedFile::of(&directory, &format!("{volume}.meta"), placed.attempt)?;
        staged.write(self.driver(), metadata.encode().as_bytes()).await?;
        // The placement or the domain may have changed owner meanwhile.
        let allowed = match self.require_ours().await {
            Ok(()) => self.require_placement(placed.placement, placed.made_by).await.map(|_| ()),
            other => other,
        };
        staged.publish(self.driver(), allowed).await
    }
}
