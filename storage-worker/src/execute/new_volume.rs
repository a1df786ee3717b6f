//! Creates the empty volumes of a new placement.

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::classify_error::require_size;
use super::properties::reserve_qcow2;
use super::properties::reserved_file_bytes;
use super::volumes::sizes_report;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_host_io::volume::create_raw;
use sdm_host_io::volume::create_raw_preallocated;
use sdm_host_io::volume::qcow2::BackingFile;
use sdm_host_io::volume::qcow2::create_empty;
use sdm_host_io::volume::seed_image;
use sdm_proto::vm::VmSeed;

/// Makes a new file an empty volume; the caller syncs it.
pub(crate) fn format_empty_volume(
    file: &dyn DomainFile,
    spec: &VolumeSpec,
    backing: Option<&BackingFile>,
    context: &OrderContext,
    tracker: &ProgressTracker,
) -> Result<VolumeReport, OrderError> {
    let requested_bytes = spec.virtual_bytes.unwrap_or(0);
    require_size(requested_bytes)?;
    let virtual_bytes = match (spec.format, spec.preallocated) {
        (VolumeFormat::Raw, false) => create_raw(file, requested_bytes)?,
        (VolumeFormat::Raw, true) => {
            let progress = tracker.progress();
            let total = requested_bytes.next_multiple_of(RAW_ALIGNMENT);
            let made = create_raw_preallocated(file, requested_bytes, &context.cancel, |done| {
                (context.allocated)(spec.volume, done);
                progress(done, total);
            })?;
            made.ok_or(OrderError::Stopped)?
        }
        (VolumeFormat::Qcow2, preallocated) => {
            // Sectors are the least that a guest can address.
            let bytes = requested_bytes.next_multiple_of(512);
            let reserved = if preallocated { reserved_file_bytes(bytes)? } else { 0 };
            let progress = tracker.progress();
            create_empty(file, bytes, backing)?;
            reserve_qcow2(file, spec, reserved, context, |done| progress(done, reserved))?;
            bytes
        }
    };
    let stat = file.stat()?;
    if spec.preallocated {
        (context.allocated)(spec.volume, stat.allocated_bytes);
    }
    // The size before rounding.
    let actual_bytes = (requested_bytes != virtual_bytes).then_some(requested_bytes);
    Ok(VolumeReport {
        unrounded_bytes: actual_bytes,
        ..sizes_report(spec.volume, stat.bytes, stat.allocated_bytes, virtual_bytes)
    })
}

/// Like `format_empty_volume`, but the virtual size is not rounded, because QEMU mirrors only between equal sizes.
pub(crate) fn mirror_target(
    file: &dyn DomainFile,
    spec: &VolumeSpec,
    virtual_bytes: u64,
    backing: Option<&BackingFile>,
    context: &OrderContext,
    tracker: &ProgressTracker,
) -> Result<VolumeReport, OrderError> {
    let is_raw = spec.format == VolumeFormat::Raw;
    let aligned_bytes = if is_raw { virtual_bytes / RAW_ALIGNMENT * RAW_ALIGNMENT } else { virtual_bytes };
    let report = format_empty_volume(
        file,
        &VolumeSpec { virtual_bytes: Some(aligned_bytes), ..spec.clone() },
        backing,
        context,
        tracker,
    )?;
    if aligned_bytes < virtual_bytes {
        file.extend_to(virtual_bytes)?;
        // QEMU probes the alignment of direct I/O on the first block. For a hole it assumes 4 KiB, and refuses this size.
        file.write_at(&[0; RAW_ALIGNMENT as usize], 0)?;
    }
    let has_planned_size = spec.virtual_bytes == Some(virtual_bytes);
    let actual_bytes = if has_planned_size { spec.unrounded_bytes } else { None };
    Ok(VolumeReport { virtual_bytes, unrounded_bytes: actual_bytes, ..report })
}

/// Fills an empty raw volume with a cloud-init seed, and keeps it sparse.
pub(crate) fn write_seed(file: &dyn DomainFile, seed: &VmSeed) -> Result<(), OrderError> {
    let image = seed_image(seed).map_err(|error| invalid(format!("cannot build the seed: {error}")))?;
    let last_used = image.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let length = (last_used + 1).next_multiple_of(RAW_ALIGNMENT as usize);
    Ok(file.write_at(&image[..length], 0)?)
}
