//! Rewrites the `.meta` files of a published placement after a change of name, size or legality.

use super::recreation::recreate;
use sdm_proto::ovirt::DiskType;
use uuid::Uuid;

use crate::domain::Domain;
use crate::domain::MetaTarget;
use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::order::ProjectPlacement;
use sdm_host_io::order::VolumeSpec;

use super::template::template_of;
use crate::domain::DomainError;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::formats::volume_metadata::VolumeMetadata;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::atomic_replace::StagedFile;
use crate::domain::file::small_files::atomic_replace::clear_if;
use crate::domain::file::small_files::whole_file::read_text;

/// Atomically replaces each `.meta` file that differs from the order. Idempotent.
pub async fn project_placement<D: DomainDriver>(
    domain: &FileDomain<D>,
    order: &ProjectPlacement,
) -> Result<(), DomainError> {
    if let Some(records) = &order.records.replica {
        recreate(domain, order, records).await?;
    }
    domain.require_placement(order.placement, &order.token).await?;
    let directory = domain.placement(order.placement)?;
    if has_other_chain(domain.driver(), &directory, &order.volumes).await? {
        tracing::warn!(placement = %order.placement, "another program changed the chain; its .meta files are kept");
        return Ok(());
    }
    clear_staged_metadata(domain, &directory).await?;
    let placed = MetaTarget { placement: order.placement, creator: &order.token, attempt: &order.attempt };
    for spec in &order.volumes {
        // Only the existing file records the creation time, vdsm's operation counter and unknown keys.
        let known = known_metadata(domain.driver(), &directory, spec.volume).await?;
        let mut metadata = VolumeMetadata {
            disk_name: order.disk_name.clone(),
            disk_description: order.disk_description.clone(),
            ..volume_metadata(domain, order.placement, spec, known.as_ref())
        };
        if let Some(template) = template_of(domain, &order.volumes, spec, known.as_ref()).await? {
            metadata = VolumeMetadata { legality: metadata.legality, ..template };
        }
        // The DESCRIPTION of an OVF_STORE disk has keys that oVirt needs and sdm does not know.
        if known.as_ref() != Some(&metadata) && metadata.disk_type != DiskType::OvfStore.code() {
            domain.replace_metadata(&placed, spec.volume, &metadata).await?;
        }
    }
    // Sync even if nothing was written: an earlier call may have died between its rename and its sync.
    Ok(domain.driver().sync_directory(&directory).await?)
}

/// Removes the staging files that failed attempts have left in a placement.
pub(crate) async fn clear_staged_metadata<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: &EntryPath,
) -> Result<(), DomainError> {
    let is_staged = |name: &str| PlacementFile::of(name) == Some(PlacementFile::NextMetadata);
    clear_if(domain.driver(), directory, is_staged, domain.require_ours()).await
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

/// [`VolumeMetadata::new`], in the domain's version.
pub(super) fn volume_metadata<D: DomainDriver>(
    domain: &FileDomain<D>,
    placement: Uuid,
    spec: &VolumeSpec,
    known: Option<&VolumeMetadata>,
) -> VolumeMetadata {
    VolumeMetadata {
        states_sectors: domain.states_sectors(),
        ..VolumeMetadata::new(domain.root().domain, placement, spec, known)
    }
}

pub(crate) async fn read_metadata<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    volume: Uuid,
) -> Result<VolumeMetadata, DomainError> {
    let path = directory.join(&format!("{volume}.meta"))?;
    let text = read_text(driver, &path).await?;
    VolumeMetadata::decode(&text).map_err(|error| DomainError::corrupt(&path, error))
}

/// `None` if the `.meta` file is missing or corrupt.
pub(crate) async fn known_metadata<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    volume: Uuid,
) -> Result<Option<VolumeMetadata>, DomainError> {
    match read_metadata(driver, directory, volume).await {
        Err(DomainError::Corrupt { .. }) => Ok(None),
        known => known.optional(),
    }
}

impl<D: DomainDriver> FileDomain<D> {
    /// Replaces a volume's `.meta` file. The caller syncs the directory.
    pub(crate) async fn replace_metadata(
        &self,
        placed: &MetaTarget<'_>,
        volume: Uuid,
        metadata: &VolumeMetadata,
    ) -> Result<(), DomainError> {
        let directory = self.placement(placed.placement)?;
        let staged = StagedFile::of(&directory, &format!("{volume}.meta"), placed.attempt)?;
        staged.write(self.driver(), metadata.encode().as_bytes()).await?;
        // The placement or the domain may have changed owner meanwhile.
        let allowed = match self.require_ours().await {
            Ok(()) => self.require_placement(placed.placement, placed.creator).await.map(|_| ()),
            other => other,
        };
        staged.publish(self.driver(), allowed).await
    }
}
