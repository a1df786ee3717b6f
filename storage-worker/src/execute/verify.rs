//! Verifies volumes against their recorded hashes, and measures a volume for `sdm volume accept`.

use sdm_proto::order::ManifestFile;
use std::sync::Arc;

use uuid::Uuid;

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::VOLUME_CHANGED;
use super::classify_error::refused;
use super::domains::Domains;
use super::volumes::open_of_any_size;
use super::volumes::sizes_report;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::HashVolume;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::PlacementReport;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_proto::reason::Reason;

async fn verify_volume(
    file: &Arc<dyn DomainFile>,
    known: &CatalogVolume,
    digest_only: bool,
    context: &OrderContext,
    progress: impl Fn(u64, u64),
) -> Result<Checksums, OrderError> {
    match verify_file(file, Verification { recorded: known.recorded, digest_only }, &context.cancel, progress).await {
        Err(CopyError::HashMismatch { expected, found }) => {
            let message = format!("volume {} has the hash {found}, but {expected} was recorded", known.volume);
            Err(refused(Reason::HashMismatch, message, VOLUME_CHANGED))
        }
        verified => Ok(verified?),
    }
}

/// Verifies a volume whose data is about to be rewritten into another file, which would hide a mismatch for good.
/// `heartbeat` is called regularly, so that the attempt does not look stalled.
pub(crate) async fn verify_source(
    file: &Arc<dyn DomainFile>,
    known: &CatalogVolume,
    context: &OrderContext,
    heartbeat: impl Fn(),
) -> Result<(), OrderError> {
    if known.recorded.is_known() {
        verify_volume(file, known, true, context, |_, _| heartbeat()).await?;
    }
    Ok(())
}

pub(crate) async fn hash_volume(
    domains: Domains<'_>,
    order: &HashVolume,
    context: &OrderContext,
) -> Result<PlacementReport, OrderError> {
    let HashVolume { at, volume: known, digest_only, restored_names } = order;
    let domain = domains.open_with(&at.domain, at.placement, &at.token).await?;
    let file = open_of_any_size(&*domain, at.placement, known.volume).await?;
    let stat = file.stat()?;
    let virtual_bytes = match known.format {
        VolumeFormat::Raw => stat.bytes,
        VolumeFormat::Qcow2 => {
            let parent = known.parent.as_ref().map(Uuid::to_string);
            let image = FileImage::new(file.as_ref())?;
            let backing = Backing::of(parent.as_deref());
            qcow2::check_layer_for_reading(&image, backing, &context.cancel)?.0.virtual_bytes
        }
    };
    let progress = ProgressTracker::new(context, stat.bytes).progress();
    let checksums = verify_volume(&file, known, *digest_only, context, progress).await?;
    if let Some(vms) = restored_names {
        // The file is sound also if another one is missing. The next check reports the names again.
        let found = ManifestFile { file: known.volume, digest: checksums.digest, bytes: Some(stat.bytes), name: None };
        if let Err(error) = domain.restore_stable_names(at.placement, &found, vms).await {
            tracing::warn!(placement = %at.placement, %error, "cannot restore the stable names of a replica's files");
        }
    }
    let sizes = sizes_report(known.volume, stat.bytes, stat.allocated_bytes, virtual_bytes);
    Ok(PlacementReport { volumes: vec![VolumeReport { hash: checksums.blake3, digest: checksums.digest, ..sizes }] })
}
