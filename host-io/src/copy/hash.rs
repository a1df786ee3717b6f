//! Hashes a file without copying it. Holes are not read.

use std::ops::Range;
use std::sync::Arc;

use sdm_proto::runtime::Buffer;

use super::CopyError;
use super::FileHasher;
use super::Hashing;
use super::Pipeline;
use super::UNIT_BYTES;
use super::UnitHashes;
use super::local::read_unit;
use super::units::Units;
use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::order::Checksums;
use crate::order::Verification;

/// Verifies a file and returns its checksums. `progress` gets the bytes done and the total after each unit.
///
/// # Errors
/// The file cannot be read or does not match, or `cancel` was set.
pub async fn verify_file(
    file: &Arc<dyn DomainFile>,
    verification: Verification,
    cancel: &CancelFlag,
    progress: impl Fn(u64, u64),
) -> Result<Checksums, CopyError> {
    // The hole map is only accurate for synced data.
    file.sync().map_err(CopyError::Source)?;
    let bytes = file.stat().map_err(CopyError::Source)?.bytes;
    let hashing = Hashing::of_file(bytes, verification.needs_blake3());
    let mut hasher = FileHasher::new(hashing);
    let take = |unit: UnitHashes| {
        hasher.add(unit);
        progress(((unit.index + 1) * UNIT_BYTES as u64).min(bytes), bytes);
    };
    hash_range(file, hashing, 0..bytes, cancel, take).await?;
    Ok(hasher.finish()?.1.verify(verification.recorded)?)
}

/// Passes the hashes of the units in `range` to `take`, in order. The rest of the file counts as zeros.
pub async fn hash_range(
    file: &Arc<dyn DomainFile>,
    hashing: Hashing,
    range: Range<u64>,
    cancel: &CancelFlag,
    mut take: impl FnMut(UnitHashes),
) -> Result<(), CopyError> {
    let threads = if range.end - range.start <= UNIT_BYTES as u64 { 1 } else { file.io_threads() };
    let mut units = Units::new(file.clone(), hashing.file_bytes, range, hashing.blake3)?;
    let mut pipeline = Pipeline::new(threads);
    loop {
        while !pipeline.is_full() {
            if cancel.is_set() {
                return Err(CopyError::Cancelled);
            }
            let Some(unit) = units.next(|_| Ok(()))? else { break };
            let file = file.clone();
            pipeline.push(move || {
                if unit.data.is_empty() {
                    return Ok(hashing.unit(unit.index, &[]));
                }
                let mut buffer = Buffer::take();
                read_unit(file.as_ref(), buffer.bytes_mut(), &unit)?;
                Ok::<_, CopyError>(hashing.unit(unit.index, buffer.bytes().get(..unit.length).unwrap_or_default()))
            });
        }
        let Some(hashes) = pipeline.next().await? else { return Ok(()) };
        take(hashes?);
    }
}
