//! Creates raw volumes, sparse or preallocated.

use crate::copy::QueueDepth;
use crate::copy::run_together;
use crate::driver::DomainFile;
use crate::driver::StorageError;
use crate::order::CancelFlag;

use super::RAW_ALIGNMENT;

/// The write size for zeros if blocks cannot be reserved. Cancellation is checked between writes.
const CHUNK_BYTES: usize = 1 << 20;

/// Makes a new file an empty raw volume. Returns its size: `virtual_bytes` rounded up to 4 KiB. It is durable when the
/// caller has synced it.
pub fn create_raw(file: &dyn DomainFile, virtual_bytes: u64) -> Result<u64, StorageError> {
    let bytes = virtual_bytes.next_multiple_of(RAW_ALIGNMENT);
    file.extend_to(bytes)?;
    Ok(bytes)
}

/// Like `create_raw`, but reserves all blocks, so that a full file system fails immediately. If blocks cannot be
/// reserved (NFS before 4.2), it writes zeros, and returns `None` if cancelled.
pub fn create_raw_preallocated(
    file: &dyn DomainFile,
    virtual_bytes: u64,
    cancel: &CancelFlag,
    progress: impl Fn(u64),
) -> Result<Option<u64>, StorageError> {
    let bytes = virtual_bytes.next_multiple_of(RAW_ALIGNMENT);
    if file.grow(0..bytes)? {
        return Ok(Some(bytes));
    }
    let zeros = vec![0; CHUNK_BYTES];
    let write = |at: u64| {
        let length = (bytes - at).min(CHUNK_BYTES as u64);
        file.write_at(&zeros[..length as usize], at).map(|()| at + length)
    };
    let chunks = (0..bytes).step_by(CHUNK_BYTES).take_while(|_| !cancel.is_set());
    let mut written = 0;
    run_together(QueueDepth::growing(file.io_threads()), chunks, write, |end| {
        written = end?;
        progress(written);
        Ok::<_, StorageError>(())
    })?;
    Ok((written == bytes).then_some(bytes))
}
