//! Gives a qcow2 volume the properties that copying guest data does not carry: dirty bitmaps and preallocation.

use std::ops::Range;

use super::classify_error::OrderError;
use super::classify_error::refused;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::VOLUME_BYTES_MAX;
use sdm_host_io::volume::preallocated_qcow2_bytes;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::BitmapSet;
use sdm_host_io::volume::qcow2::LayerBitmaps;
use sdm_host_io::volume::reserve_all;
use sdm_proto::reason::Reason;

/// The bitmaps of the layer that replaces those of a chain's `layers` that are in `replaced`.
pub(crate) fn merged_bitmaps<'f>(
    layers: &[(&CatalogVolume, &'f dyn DomainFile)],
    replaced: Range<usize>,
) -> Result<BitmapSet<'f>, OrderError> {
    let mut lower = Vec::new();
    let mut merged = Vec::new();
    let mut above = Vec::new();
    let mut below = None::<String>;
    for (position, (known, file)) in layers.iter().enumerate() {
        if known.format == VolumeFormat::Qcow2 {
            let found = LayerBitmaps::read(*file, Backing::of(below.as_deref()))?;
            match position {
                _ if position < replaced.start => lower.push(found),
                _ if position < replaced.end => merged.push(found),
                _ => above.push(found),
            }
        }
        below = Some(known.volume.to_string());
    }
    Ok(BitmapSet::merged(&lower, &merged, &above))
}

/// The file size of a preallocated qcow2 volume, if a file may be that large.
pub(crate) fn reserved_file_bytes(virtual_bytes: u64) -> Result<u64, OrderError> {
    let bytes = preallocated_qcow2_bytes(virtual_bytes);
    if bytes > VOLUME_BYTES_MAX {
        let message = format!("a preallocated qcow2 file would have {bytes} bytes; the limit is {VOLUME_BYTES_MAX}");
        return Err(refused(Reason::SizeInvalid, message, "specify a smaller size, or use the raw format"));
    }
    Ok(bytes)
}

/// Reserves the blocks of a new volume if it is preallocated qcow2, and extends its file to at least `bytes`. A byte
/// copy passes 0, because it must keep its length. Raw volumes are reserved before they are written.
pub(crate) fn reserve_qcow2(
    file: &dyn DomainFile,
    spec: &VolumeSpec,
    bytes: u64,
    context: &OrderContext,
    progress: impl Fn(u64),
) -> Result<(), OrderError> {
    if !spec.preallocated || spec.format != VolumeFormat::Qcow2 {
        return Ok(());
    }
    let written = |done| {
        (context.allocated)(spec.volume, done);
        progress(done);
    };
    if !reserve_all(file, bytes, &context.cancel, written)? {
        return Err(OrderError::Stopped);
    }
    Ok(file.sync()?)
}
