//! Rebuilds the refcounts of a qcow2 volume whose guest crashed, before an operation writes or freezes that volume.

use uuid::Uuid;

use super::classify_error::OrderError;
use super::resize::settle;
use super::resize::sync_failed;
use super::volumes::open_to_change;
use crate::domain::Attempt;
use crate::domain::Domain;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Qcow2Error;

/// Repairs a file that is open for writing, if it is dirty. Returns whether it was.
pub(crate) fn repair_if_dirty(
    file: &dyn DomainFile,
    parent: Option<Uuid>,
    context: &OrderContext,
) -> Result<bool, OrderError> {
    let parent = parent.as_ref().map(Uuid::to_string);
    let backing = Backing::of(parent.as_deref());
    match qcow2::rebuild_refcounts(file, backing, &context.cancel) {
        Ok(was_dirty) => Ok(was_dirty),
        Err(Qcow2Error::Storage(error)) if error.operation == "fsync" => Err(sync_failed(&error)),
        Err(error) => {
            // No write may reach the storage after the cluster was notified that the attempt is over.
            settle(file)?;
            Err(error.into())
        }
    }
}

/// Repairs a volume of the published placement that a chain is built from.
pub(crate) async fn repair_source(
    domain: &dyn Domain,
    source: &SourceChain,
    volume: Uuid,
    context: &OrderContext,
) -> Result<(), OrderError> {
    domain.require_placement(source.at.placement, &source.at.token).await?;
    let file = open_to_change(domain, source.at.placement, volume).await?;
    let parent = source.volumes.iter().map(|known| known.volume).take_while(|id| *id != volume).last();
    repair_if_dirty(&*file, parent, context).map(drop)
}

/// Makes a freshly copied volume fit to be a template, which no guest will ever open for writing and repair. Other
/// copies keep their source's bytes. `source_has_hash` tells whether the cluster compares the reported hash.
pub(crate) async fn prepare_template(
    attempt: &dyn Attempt,
    spec: &VolumeSpec,
    source_has_hash: bool,
    report: VolumeReport,
    context: &OrderContext,
    heartbeat: impl Fn(),
) -> Result<VolumeReport, OrderError> {
    if spec.role != VolumeRole::Shared || spec.format != VolumeFormat::Qcow2 {
        return Ok(report);
    }
    let file = attempt.change_volume(spec.volume).await?;
    let was_dirty = repair_if_dirty(file.as_ref(), None, context)?;
    qcow2::check(&FileImage::new(file.as_ref())?, &context.cancel)?;
    if !was_dirty {
        return Ok(report);
    }
    // The copy verified the source. The repaired file's own hash would look like a mismatch to the cluster.
    let Checksums { blake3: hash, digest } = if source_has_hash {
        Checksums::default()
    } else {
        verify_file(&file, spec.verification, &context.cancel, |_, _| heartbeat()).await?
    };
    let stat = file.stat()?;
    Ok(VolumeReport { file_bytes: stat.bytes, allocated_bytes: stat.allocated_bytes, hash, digest, ..report })
}
