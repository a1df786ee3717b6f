//! Decides whether a LUN is empty. A guest's disk or an encrypted volume need not have a signature, so any data counts.
//!
//! A new LUN reads as one repeated byte. Reading all of a large one would take hours, so this reads both ends, where all
//! signatures are, and samples in between.

use std::ops::Range;

use crate::domain::block::checksummed::is_filled_with;
use crate::domain::block::layout::MIB;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::StorageError;

const END_BYTES: u64 = 8 * MIB;
const SAMPLES: u64 = 64;
const SAMPLE_BYTES: u64 = 64 << 10;

/// How much of a plain file's data is read in addition.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// The offset of the first MiB that has data, if any.
pub(super) fn find_data(lun: &dyn Lun) -> Result<Option<u64>, StorageError> {
    let mut buffer = vec![0; MIB as usize];
    for range in checked_ranges(lun, FILE_BYTES_MAX)? {
        let mut fill = None;
        for offset in range.clone().step_by(buffer.len()) {
            let part = &mut buffer[..(range.end - offset).min(MIB) as usize];
            lun.read_at(part, offset)?;
            let first_byte = *fill.get_or_insert(part[0]);
            if !is_filled_with(part, first_byte) {
                return Ok(Some(offset));
            }
        }
    }
    Ok(None)
}

/// Durably zeroes all that `find_data` reads. The first block comes last, because it has the label.
pub(super) fn make_empty(lun: &dyn Lun) -> Result<(), StorageError> {
    let label_end = DIRECT_ALIGNMENT as u64;
    for range in checked_ranges(lun, u64::MAX)? {
        lun.zero(range.start.max(label_end)..range.end)?;
    }
    lun.flush()?;
    lun.zero(0..label_end)?;
    lun.flush()
}

/// The ranges that must each be one repeated byte.
fn checked_ranges(lun: &dyn Lun, mut file_bytes: u64) -> Result<Vec<Range<u64>>, StorageError> {
    let bytes = lun.bytes();
    let mut ranges = vec![0..END_BYTES.min(bytes), bytes.saturating_sub(END_BYTES)..bytes];
    let starts = (1..SAMPLES).map(|index| bytes / SAMPLES * index / MIB * MIB);
    ranges.extend(starts.map(|start| start..(start + SAMPLE_BYTES).min(bytes)));
    let mut offset = 0;
    while file_bytes > 0
        && let Some(data) = lun.next_data(offset)?
    {
        let length = (data.end - data.start).min(file_bytes);
        ranges.push(data.start..data.start + length);
        offset = data.end;
        file_bytes -= length;
    }
    Ok(ranges)
}
