//! Knows which blocks of a sparse qcow2 file are holes. An image with preallocated metadata maps all of them as data.

use std::ops::Range;

use crate::copy::CopyError;
use crate::copy::QueueDepth;
use crate::copy::run_together;
use crate::driver::DomainFile;
use crate::driver::EntryStat;
use crate::order::CancelFlag;

/// A smaller part of a file is not worth a thread of its own.
const SEGMENT_BYTES_MIN: u64 = 1 << 30;

/// One bit for each block, which takes 2 MiB per TiB with blocks of 64 KiB.
#[derive(Debug)]
pub(super) struct HoleMap {
    block_bytes: u64,
    data: Vec<u64>,
}

impl HoleMap {
    /// Asking for the holes takes two calls per run of data, which pays only if they are at least an eighth of the file.
    pub fn is_worthwhile(file: &dyn DomainFile, stat: &EntryStat) -> bool {
        file.has_holes() && stat.allocated_bytes < stat.bytes - stat.bytes / 8
    }

    /// Reads the holes of a synced file. A block with any data is no hole.
    pub fn read(
        file: &dyn DomainFile,
        file_bytes: u64,
        block_bytes: u64,
        cancel: &CancelFlag,
    ) -> Result<Self, CopyError> {
        let threads = file.io_threads();
        let segment_bytes = (file_bytes / threads as u64).max(SEGMENT_BYTES_MIN).next_multiple_of(block_bytes);
        let blocks_with_data = |start: u64| {
            let end = file_bytes.min(start + segment_bytes);
            let mut blocks: Vec<Range<u64>> = Vec::new();
            let mut at = start;
            while at < end {
                if cancel.is_set() {
                    return Err(CopyError::Cancelled);
                }
                let Some(run) = file.next_data(at).map_err(CopyError::Source)? else { break };
                at = run.end.min(end).next_multiple_of(block_bytes);
                blocks.push(run.start / block_bytes..at / block_bytes);
            }
            Ok(blocks)
        };
        let mut data = vec![0_u64; file_bytes.div_ceil(block_bytes).div_ceil(64) as usize];
        let segments = (0..file_bytes).step_by(segment_bytes as usize);
        run_together(QueueDepth::fixed(threads), segments, blocks_with_data, |blocks| {
            for block in blocks?.into_iter().flatten() {
                data[(block / 64) as usize] |= 1 << (block % 64);
            }
            Ok::<_, CopyError>(())
        })?;
        Ok(Self { block_bytes, data })
    }

    /// Beyond the file's end nothing is a hole, so that a read reports it.
    fn is_hole(&self, offset: u64) -> bool {
        let block = offset / self.block_bytes;
        self.data.get((block / 64) as usize).is_some_and(|word| word >> (block % 64) & 1 == 0)
    }

    /// Whether the file has a hole at `offset`, and for how many bytes that stays so, up to `limit`.
    pub fn run_at(&self, offset: u64, limit: u64) -> (bool, u64) {
        let is_hole = self.is_hole(offset);
        let mut end = (offset + 1).next_multiple_of(self.block_bytes);
        while end - offset < limit && self.is_hole(end) == is_hole {
            end += self.block_bytes;
        }
        (is_hole, limit.min(end - offset))
    }
}
