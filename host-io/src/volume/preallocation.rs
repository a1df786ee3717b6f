//! Extends a file that already has content and reserves its blocks, also on storage without `fallocate`.
//!
//! A preallocated qcow2 volume is, as in oVirt, an ordinary image in a file that is long enough for all of its clusters.
//! QEMU always takes the first free cluster, so it fills the reserved blocks before it extends the file.

use crate::copy::QueueDepth;
use crate::copy::is_zero;
use crate::copy::run_together;
use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::DomainFile;
use crate::driver::StorageError;
use crate::order::CancelFlag;

/// Cancellation is checked between writes of this size.
const CHUNK_BYTES: u64 = 4 << 20;

/// The file size of a preallocated qcow2 volume. The cluster reserves the same allowance for tables.
#[must_use]
pub fn preallocated_qcow2_bytes(virtual_bytes: u64) -> u64 {
    sdm_proto::guests::filled_bytes(virtual_bytes)
}

fn chunk(from: u64, end: u64) -> Vec<u8> {
    vec![0; usize::try_from((end - from).min(CHUNK_BYTES)).unwrap_or(0)]
}

/// Extends a file to at least `bytes`, and allocates only its last block. Never truncates, however late it takes effect.
pub fn extend_sparse(file: &dyn DomainFile, bytes: u64) -> Result<(), StorageError> {
    let present = file.stat()?.bytes;
    let last = bytes.saturating_sub(DIRECT_ALIGNMENT as u64).max(present);
    if present >= bytes || file.grow(last..bytes)? || file.stat()?.bytes >= bytes {
        return Ok(());
    }
    // Without `fallocate` only a write extends a file and cannot cut it. Fencing keeps it from landing on guest data.
    file.write_at(&[0], bytes - 1)
}

/// Extends a file to at least `bytes` and reserves the new blocks. Never truncates. Returns `false` if cancelled.
pub fn extend_reserved(
    file: &dyn DomainFile,
    bytes: u64,
    cancel: &CancelFlag,
    progress: impl Fn(u64),
) -> Result<bool, StorageError> {
    let mut end = file.stat()?.bytes;
    if end >= bytes || file.grow(end..bytes)? {
        return Ok(true);
    }
    while end < bytes {
        if cancel.is_set() {
            return Ok(false);
        }
        let zeros = chunk(end, bytes);
        file.write_at(&zeros, end)?;
        // Ask again, so that a process that was paused does not overwrite what another one has added.
        end = file.stat()?.bytes.max(end + zeros.len() as u64);
        progress(end.min(bytes));
    }
    Ok(true)
}

/// Reserves every block of an unpublished file and extends it to at least `bytes`, without changing its content.
/// Returns `false` if cancelled.
pub fn reserve_all(
    file: &dyn DomainFile,
    bytes: u64,
    cancel: &CancelFlag,
    progress: impl Fn(u64),
) -> Result<bool, StorageError> {
    let present = file.stat()?.bytes;
    if file.grow(0..present.max(bytes))? {
        return Ok(true);
    }
    // Such storage has no hole map either, so whatever could be a hole is written again.
    let rewrite = |at: u64| {
        let mut content = chunk(at, present);
        let read = file.read_at(&mut content, at)?;
        if content.chunks(DIRECT_ALIGNMENT).any(is_zero) {
            file.write_at(&content[..read], at)?;
        }
        Ok::<_, StorageError>(at + content.len() as u64)
    };
    let chunks = (0..present).step_by(CHUNK_BYTES as usize).take_while(|_| !cancel.is_set());
    run_together(QueueDepth::growing(file.io_threads()), chunks, rewrite, |end| end.map(&progress))?;
    if cancel.is_set() {
        return Ok(false);
    }
    extend_reserved(file, bytes, cancel, progress)
}
