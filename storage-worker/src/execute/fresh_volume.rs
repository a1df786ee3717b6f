//! Creates the empty volumes of a new placement.

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::require_size;
use super::properties::reserve_qcow2;
use super::properties::reserved_file_bytes;
use crate::driver::DomainFile;
use crate::order::Ports;
use crate::order::VolumeFormat;
use crate::order::VolumeReport;
use crate::order::VolumeSpec;
use crate::volume::RAW_ALIGNMENT;
use crate::volume::create_raw;
use crate::volume::create_raw_preallocated;
use crate::volume::qcow2::BackingFile;
use crate::volume::qcow2::create_empty;

/// Makes a new file an empty volume; the caller syncs it.
pub(crate) fn fresh_volume<F: DomainFile>(
    file: &F,
    spec: &VolumeSpec,
    backing: Option<&BackingFile>,
    ports: &Ports,
    advance: &ProgressTracker,
) -> Result<VolumeReport, OrderError> {
    let asked = spec.virtual_bytes.unwrap_or(0);
    require_size(asked)?;
    let virtual_bytes = match (spec.format, spec.preallocated) {
        (VolumeFormat::Raw, false) => create_raw(file, asked)?,
        (VolumeFormat::Raw, true) => {
            let progress = advance.progress();
            let total = asked.next_multiple_of(RAW_ALIGNMENT);
            let made = create_raw_preallocated(file, asked, &ports.cancel, |done| {
                (ports.allocated)(spec.volume, done);
                progress(done, total);
            })?;
            made.ok_or(OrderError::Stopped)?
        }
        (VolumeFormat::Qcow2, preallocated) => {
            // Sectors are the least that a guest can address.
            let bytes = asked.next_multiple_of(512);
            let (reserved, progress) = (if preallocated { reserved_file_bytes(bytes)? } else { 0 }, advance.progress());
            create_empty(file, bytes, backing)?;
            reserve_qcow2(file, spec, reserved, ports, |done| progress(done, reserved))?;
            bytes
        }
    };
    let stat = file.stat()?;
    if spec.preallocated {
        (ports.allocated)(spec.volume, stat.allocated_bytes);
    }
    Ok(VolumeReport {
        volume: spec.volume,
        file_bytes: stat.bytes,
        allocated_bytes: stat.allocated_bytes,
        virtual_bytes,
        true_bytes: Some(asked).filter(|asked| *asked != virtual_bytes),
        hash: None,
        digest: None,
        qcow2: None,
    })
}

/// Like `fresh_volume`, but the virtual size is not rounded, because QEMU mirrors only between equal sizes.
pub(crate) fn mirror_target<F: DomainFile>(
    file: &F,
    spec: &VolumeSpec,
    virtual_bytes: u64,
    backing: Option<&BackingFile>,
    ports: &Ports,
    advance: &ProgressTracker,
) -> Result<VolumeReport, OrderError> {
    let is_raw = spec.format == VolumeFormat::Raw;
    let whole = if is_raw { virtual_bytes / RAW_ALIGNMENT * RAW_ALIGNMENT } else { virtual_bytes };
    let report =
        fresh_volume(file, &VolumeSpec { virtual_bytes: Some(whole), ..spec.clone() }, backing, ports, advance)?;
    if whole < virtual_bytes {
        file.extend_to(virtual_bytes)?;
        // QEMU probes the alignment of direct I/O on the first block. For a hole it assumes 4 KiB, and refuses this size.
        file.write_at(&[0; RAW_ALIGNMENT as usize], 0)?;
    }
    let true_bytes = spec.true_bytes.filter(|_| spec.virtual_bytes == Some(virtual_bytes));
    Ok(VolumeReport { virtual_bytes, true_bytes, ..report })
}
