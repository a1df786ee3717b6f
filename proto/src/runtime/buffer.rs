//! Buffers for direct I/O, from one pool per process. They are reused because page faults on fresh memory are slower
//! than a disk, and they are in huge pages because a request then needs one segment instead of 256.

use memmap2::Advice;
use memmap2::MmapMut;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// The size of every buffer.
pub const BUFFER_BYTES: usize = 1 << 20;

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The pool never shrinks. Its users bound it by limiting their buffers in flight.
static IDLE: Mutex<Vec<&'static mut [u8]>> = Mutex::new(Vec::new());

fn idle() -> MutexGuard<'static, Vec<&'static mut [u8]>> {
    IDLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Page-aligned memory that returns to the pool when dropped. It may hold stale data.
#[derive(Debug)]
pub struct Buffer(&'static mut [u8]);

impl Buffer {
    /// Allocates only if all buffers are in use.
    #[must_use]
    pub fn take() -> Self {
        let mut idle = idle();
        Self(idle.pop().unwrap_or_else(|| {
            let (first, second) = huge_page().split_at_mut(BUFFER_BYTES);
            idle.push(second);
            first
        }))
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.0
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        self.0
    }
}

/// Twice the size holds one aligned page wherever it begins. The rest is never touched, so it takes no memory.
fn huge_page() -> &'static mut [u8] {
    let memory: &mut [u8] = match MmapMut::map_anon(2 * HUGE_PAGE_BYTES) {
        Ok(map) => {
            // Small pages work too.
            let _ = map.advise(Advice::HugePage);
            &mut Box::leak(Box::new(map))[..]
        }
        Err(_) => vec![0; 2 * HUGE_PAGE_BYTES].leak(),
    };
    let skew = memory.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES;
    &mut memory[skew..skew + HUGE_PAGE_BYTES]
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        idle().push(std::mem::take(&mut self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_distinct_and_reused() {
        let address = |buffer: &Buffer| buffer.bytes().as_ptr().addr();
        let buffers = [Buffer::take(), Buffer::take(), Buffer::take()];
        for (buffer, next) in buffers.iter().zip(&buffers[1..]) {
            assert_eq!((buffer.bytes().len(), address(buffer) % BUFFER_BYTES), (BUFFER_BYTES, 0));
            assert_ne!(address(buffer), address(next));
        }
        let last = address(&buffers[2]);
        drop(buffers);
        assert_eq!(address(&Buffer::take()), last);
    }
}
