//! Memory that a supervisor shares with one I/O process, so that the data of chunks does not pass through their socket.
//!
//! A sender claims a free slot, fills it and names it in a frame. The receiver uses the slot in place, and frees it when
//! it drops the bytes. Nobody waits for a slot: without one, the data goes through the socket.

use bytes::Bytes;
use rustix::fs::MemfdFlags;
use rustix::mm::MapFlags;
use rustix::mm::ProtFlags;
use rustix::process::Resource;
use std::ffi::c_void;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering;

/// A few more than the chunks that an order can hold: its window, its channel and its pipeline. A slot takes memory only
/// from its first use on.
const SLOTS: u8 = 24;
const SLOT_BYTES: usize = crate::order::CHUNK_BYTES_MAX;

/// One state for each slot follows the slots.
const STATES_OFFSET: usize = SLOTS as usize * SLOT_BYTES;
const FILE_BYTES: usize = STATES_OFFSET + SLOTS as usize;

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The address space in which the file is mapped at the start of a huge page.
const RESERVED_BYTES: usize = FILE_BYTES + HUGE_PAGE_BYTES;

/// From <linux/mman.h>, since Linux 6.1.
const MADV_COLLAPSE: libc::c_int = 25;

/// Smaller payloads are not worth a slot.
const PAYLOAD_BYTES_MIN: usize = 32 << 10;

// The states of a slot.
const NEVER_USED: u8 = 0;
const CLAIMED: u8 = 1;
const FREE: u8 = 2;

/// One process's mapping of the slots.
#[derive(Debug)]
pub struct SharedBuffers {
    reserved: *mut c_void,
    start: *mut u8,
}

// SAFETY: the mapping belongs to no thread, and a slot's state gives it one user at a time.
unsafe impl Send for SharedBuffers {}
// SAFETY: as above.
unsafe impl Sync for SharedBuffers {}

impl SharedBuffers {
    /// Returns new buffers, and the file that the other process maps.
    pub(super) fn create() -> io::Result<(Arc<Self>, OwnedFd)> {
        // The limit applies to memory files too, and exceeding it raises a signal.
        if rustix::process::getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < FILE_BYTES as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = rustix::fs::memfd_create("sdm-buffers", MemfdFlags::CLOEXEC)?;
        rustix::fs::ftruncate(&file, FILE_BYTES as u64)?;
        Ok((Self::map(&file)?, file))
    }

    /// Maps a file from `create`.
    pub(super) fn map(file: &OwnedFd) -> io::Result<Arc<Self>> {
        // SAFETY: the kernel chooses the address, so nothing is replaced.
        let reserved = unsafe {
            rustix::mm::mmap_anonymous(std::ptr::null_mut(), RESERVED_BYTES, ProtFlags::empty(), MapFlags::PRIVATE)
        }?;
        let start = reserved.wrapping_byte_add(reserved.addr().wrapping_neg() % HUGE_PAGE_BYTES);
        let buffers = Self { reserved, start: start.cast() };
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::FIXED;
        // SAFETY: it replaces only a part of the reservation.
        unsafe { rustix::mm::mmap(start, FILE_BYTES, access, flags, file, 0) }?;
        Ok(Arc::new(buffers))
    }

    fn state(&self, slot: u8) -> &AtomicU8 {
        assert!(slot < SLOTS);
        // SAFETY: the byte is within the mapping, and both processes access it only atomically.
        unsafe { AtomicU8::from_ptr(self.start.add(STATES_OFFSET + usize::from(slot))) }
    }

    fn address(&self, slot: u8) -> *mut u8 {
        self.start.wrapping_add(usize::from(slot) * SLOT_BYTES)
    }

    /// Claims the first slot that is not in use. Returns it with its previous state.
    fn claim_slot(&self) -> Option<(u8, u8)> {
        for slot in 0..SLOTS {
            let before = self.state(slot).swap(CLAIMED, Ordering::AcqRel);
            if before != CLAIMED {
                return Some((slot, before));
            }
        }
        None
    }

    /// Copies the payload to a free slot, which the other process must then `take`.
    pub(super) fn put(&self, payload: &[u8]) -> Option<u8> {
        if !(PAYLOAD_BYTES_MIN..=SLOT_BYTES).contains(&payload.len()) {
            return None;
        }
        let (slot, before) = self.claim_slot()?;
        let address = self.address(slot);
        let suits_huge_page = payload.len() == SLOT_BYTES && address.addr().is_multiple_of(HUGE_PAGE_BYTES);
        if before == NEVER_USED && suits_huge_page {
            // Direct I/O is faster from a huge page. The kernel makes one only of a range that has a page already.
            // SAFETY: the slot is claimed, and the advice changes no content. If it fails, the pages stay small.
            unsafe {
                address.write_volatile(0);
                libc::madvise(address.cast(), HUGE_PAGE_BYTES, MADV_COLLAPSE);
            }
        }
        // SAFETY: the payload fits, and nobody else uses a claimed slot.
        unsafe { address.copy_from_nonoverlapping(payload.as_ptr(), payload.len()) };
        Some(slot)
    }

    /// Returns the payload that the other process has `put`, or `None` if there is no such payload.
    pub(super) fn take(self: &Arc<Self>, slot: u8, length: usize) -> Option<Bytes> {
        let is_valid = slot < SLOTS && length <= SLOT_BYTES && self.state(slot).load(Ordering::Acquire) == CLAIMED;
        is_valid.then(|| Bytes::from_owner(Payload { buffers: Arc::clone(self), slot, length }))
    }
}

impl Drop for SharedBuffers {
    fn drop(&mut self) {
        // SAFETY: each payload keeps this value alive, so nothing refers to the mapping.
        let _ = unsafe { rustix::mm::munmap(self.reserved, RESERVED_BYTES) };
    }
}

/// A received slot.
struct Payload {
    buffers: Arc<SharedBuffers>,
    slot: u8,
    length: usize,
}

impl AsRef<[u8]> for Payload {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range is within a slot, which nobody writes until it is freed. The other process is this program.
        unsafe { std::slice::from_raw_parts(self.buffers.address(self.slot), self.length) }
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.buffers.state(self.slot).store(FREE, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::frame;

    #[tokio::test]
    async fn payloads_use_the_stream_only_while_all_slots_are_held() {
        let (ours, file) = SharedBuffers::create().unwrap();
        let ours = Some(ours);
        let theirs = SharedBuffers::map(&file).ok();
        let payload = |number| Bytes::from(vec![number; SLOT_BYTES]);
        let pass = async |number: u8| {
            let mut stream = Vec::new();
            frame::write_sharing(&mut stream, &number, payload(number), ours.as_ref()).await.unwrap();
            let frame = frame::read_sharing::<_, u8>(&mut stream.as_slice(), theirs.as_ref()).await;
            (frame.unwrap().unwrap().1, stream.len() < SLOT_BYTES)
        };
        let mut held = Vec::new();
        for number in 0..=SLOTS {
            held.push(pass(number).await);
        }
        held.remove(0);
        assert!(pass(99).await == (payload(99), true));
        for (number, found) in (1..).zip(held) {
            assert!(found == (payload(number), number < SLOTS), "payload {number}");
        }
    }

    #[test]
    fn a_slot_that_was_not_filled_is_refused() {
        let (buffers, _) = SharedBuffers::create().unwrap();
        let slot = buffers.put(&[7; PAYLOAD_BYTES_MIN]).unwrap();
        for (slot, length) in [(slot + 1, 1), (SLOTS, 1), (slot, SLOT_BYTES + 1)] {
            assert_eq!(buffers.take(slot, length), None);
        }
    }
}
