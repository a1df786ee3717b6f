//! Opens, locks and measures the volumes of published placements.

use sdm_host_io::order::LeafFile;
use sdm_host_io::volume::qcow2;
use sdm_proto::reason::Reason;
use std::sync::Arc;
use uuid::Uuid;

use super::classify_error::FILE_GONE;
use super::classify_error::OrderError;
use super::classify_error::refused;
use super::domains::Domains;
use super::resize::settle;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::flatten::LayerFormat;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LeafSizes;
use sdm_host_io::order::MeasureLeaves;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;

/// Opens a volume for reading.
pub(super) async fn open_unlocked(
    domain: &dyn Domain,
    placement: Uuid,
    volume: Uuid,
) -> Result<Arc<dyn DomainFile>, OrderError> {
    domain.open_volume(placement, volume).await.map_err(|error| open_error(error, placement, volume))
}

/// Opens a volume whose data is to be read, and locks out writers.
pub(super) async fn open_volume(
    domain: &dyn Domain,
    placement: Uuid,
    known: &CatalogVolume,
) -> Result<Arc<dyn DomainFile>, OrderError> {
    let file = open_of_any_size(domain, placement, known.volume).await?;
    require_whole(known, &*file)?;
    Ok(file)
}

/// Refuses a raw file that has lost its end, which a chain would read as zeros. In qcow2, the tables show such a loss.
pub(super) fn require_whole(known: &CatalogVolume, file: &dyn DomainFile) -> Result<(), OrderError> {
    if known.format != VolumeFormat::Raw {
        return Ok(());
    }
    let (volume, size, bytes) = (known.volume, known.virtual_size, file.stat()?.bytes);
    if bytes >= size {
        return Ok(());
    }
    let reason = if known.recorded.is_known() { Reason::HashMismatch } else { Reason::SizeWrong };
    let message = format!("volume {volume} is truncated: its file has {bytes} bytes instead of {size}");
    let hint = format!(
        "restore the file from a backup; to go on with zeros in place of the lost data, run `truncate -s {size}` on the file"
    );
    Err(refused(reason, message, hint))
}

/// Opens a volume for reading and locks out writers, for a caller that only links, measures or verifies it.
pub(super) async fn open_of_any_size(
    domain: &dyn Domain,
    placement: Uuid,
    volume: Uuid,
) -> Result<Arc<dyn DomainFile>, OrderError> {
    let file = open_unlocked(domain, placement, volume).await?;
    file.lock_against_writers()?;
    domain.skip_if_empty(placement, volume, &*file).await?;
    Ok(file)
}

/// Opens a volume for exclusive writing, after syncing what earlier attempts wrote.
pub(super) async fn open_to_change(
    domain: &dyn Domain,
    placement: Uuid,
    volume: Uuid,
) -> Result<Arc<dyn DomainFile>, OrderError> {
    let file = domain.change_volume(placement, volume).await.map_err(|error| open_error(error, placement, volume))?;
    // An earlier attempt on this host may have died before its sync. Sync before any refusal, because a refusal tells
    // the cluster that no earlier write can still arrive.
    settle(&*file)?;
    file.lock_as_writer()?;
    Ok(file)
}

/// A missing volume is a refusal, because a retry cannot help.
fn open_error(error: DomainError, placement: Uuid, volume: Uuid) -> OrderError {
    if !error.is_storage(StorageErrorKind::NotFound) {
        return error.into();
    }
    refused(Reason::VolumeMissing, format!("volume {volume} is missing from placement {placement}"), FILE_GONE)
}

/// Omits a leaf that cannot be read, so that it does not hold up the others. A domain check reports it.
pub(super) async fn measure_leaves(domains: Domains<'_>, order: &MeasureLeaves) -> Result<Vec<LeafSizes>, DomainError> {
    let domain = domains.open(&order.domain).await?;
    let mut found = Vec::new();
    for leaf in &order.leaves {
        match domain.measure(leaf).await {
            Ok(sizes) if order.counts_clusters => {
                let cluster_bytes = count_clusters(&*domain, leaf).await.unwrap_or_default();
                found.push(LeafSizes { cluster_bytes, ..sizes });
            }
            Ok(sizes) => found.push(sizes),
            Err(error) => tracing::debug!(volume = %leaf.volume, %error, "cannot measure a volume"),
        }
    }
    Ok(found)
}

async fn count_clusters(domain: &dyn Domain, volume: &LeafFile) -> Result<Option<u64>, OrderError> {
    let file = open_of_any_size(domain, volume.placement, volume.volume).await?;
    let backing = match volume.format {
        VolumeFormat::Raw => None,
        VolumeFormat::Qcow2 => qcow2::read_foreign_header(&*file)?.backing,
    };
    let cancel = CancelFlag::new();
    let mut builder = ChainBuilder::default();
    builder.read_only_layer(file, layer_format(volume.format, backing.as_deref()), &cancel)?;
    Ok(builder.finish(0).target_bytes(VolumeFormat::Qcow2, &cancel)?)
}

/// A report with only the sizes of a volume.
pub(super) fn sizes_report(volume: Uuid, file_bytes: u64, allocated_bytes: u64, virtual_bytes: u64) -> VolumeReport {
    VolumeReport {
        volume,
        file_bytes,
        allocated_bytes,
        virtual_bytes,
        unrounded_bytes: None,
        hash: None,
        digest: None,
        qcow2: None,
    }
}

/// How a flatten reads a volume whose parent is named `backing`.
pub(super) fn layer_format(format: VolumeFormat, backing: Option<&str>) -> LayerFormat<'_> {
    match format {
        VolumeFormat::Raw => LayerFormat::Raw,
        VolumeFormat::Qcow2 => LayerFormat::Qcow2 { backing },
    }
}

/// The chain of these volumes, which are only read, so their bitmaps and internal snapshots need no refusal. The
/// first `lower_layers` stay below the result, and the others are verified while they are read.
pub(super) fn read_chain<'v>(
    volumes: impl IntoIterator<Item = (&'v CatalogVolume, Arc<dyn DomainFile>)>,
    lower_layers: usize,
    cancel: &CancelFlag,
) -> Result<Chain, OrderError> {
    let mut builder = ChainBuilder::default();
    let mut below = None::<String>;
    for (position, (known, file)) in volumes.into_iter().enumerate() {
        add_layer(&mut builder, known, file, below.as_deref(), position < lower_layers, cancel)?;
        below = Some(known.volume.to_string());
    }
    Ok(builder.finish(lower_layers))
}

/// Adds a volume that is only read. Unless it stays below the result, it is verified meanwhile.
pub(super) fn add_layer(
    builder: &mut ChainBuilder,
    known: &CatalogVolume,
    file: Arc<dyn DomainFile>,
    backing: Option<&str>,
    is_lower: bool,
    cancel: &CancelFlag,
) -> Result<(), OrderError> {
    let format = layer_format(known.format, backing);
    if is_lower {
        return Ok(builder.lower_layer(file, format, cancel)?);
    }
    builder.read_only_layer(file, format, cancel)?;
    builder.expect_digest(known.recorded.digest);
    Ok(())
}
