//! Provides memory that is aligned for direct I/O. It may hold stale data, so the caller must fill all of it.

use bytes::Bytes;
use sdm_proto::runtime::BUFFER_BYTES;
use sdm_proto::runtime::Buffer;

use crate::driver::DIRECT_ALIGNMENT;
use crate::order::SharedBuffers;

/// Returns `length` bytes that `fill` has written.
pub fn filled_buffer<E>(length: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    if length <= BUFFER_BYTES {
        let mut buffer = Buffer::take();
        fill(&mut buffer.bytes_mut()[..length])?;
        return Ok(Bytes::from_owner(buffer).slice(..length));
    }
    // Memory from the allocator stays with each thread. Only clusters of 1 MiB or more need it.
    let mut memory = vec![0; length + DIRECT_ALIGNMENT];
    let skew = memory.as_ptr().align_offset(DIRECT_ALIGNMENT).min(DIRECT_ALIGNMENT);
    fill(&mut memory[skew..skew + length])?;
    Ok(Bytes::from(memory).slice(skew..skew + length))
}

/// Like [`filled_buffer`], for a chunk that the supervisor can then take without a copy.
pub fn filled_chunk<E>(length: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    let Some(mut slot) = SharedBuffers::with_supervisor().and_then(|buffers| buffers.claim(length)) else {
        return filled_buffer(length, fill);
    };
    fill(slot.bytes_mut())?;
    Ok(slot.freeze())
}
