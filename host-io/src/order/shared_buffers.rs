//! Memory that a supervisor shares with one I/O process, so that the data of chunks does not pass through their socket.
//!
//! A sender claims a free slot, fills it and names it in a frame. The receiver uses the slot in place. It is free again
//! when both have dropped its bytes. No sender waits for a slot: without one, the data goes through the socket.

use bytes::Bytes;
use rustix::fs::MemfdFlags;
use rustix::mm::MapFlags;
use rustix::mm::ProtFlags;
use rustix::process::Resource;
use std::ffi::c_void;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering;

/// A few more than the chunks that an order can hold: its window, its channels, its pipeline and its lanes. A slot takes memory only
/// from its first use on.
pub const SLOTS: u8 = 64;
const SLOT_BYTES: usize = super::CHUNK_BYTES_MAX;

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

// The states of a slot. Each further user of a claimed slot adds 1.
const NEVER_USED: u8 = 0;
const FREE: u8 = 1;
const CLAIMED: u8 = 2;

/// Set in an I/O process, which has only one supervisor.
static WITH_SUPERVISOR: OnceLock<Arc<SharedBuffers>> = OnceLock::new();

/// One process's mapping of the slots.
#[derive(Debug)]
pub struct SharedBuffers {
    reserved: *mut c_void,
    start: *mut u8,
}

// SAFETY: the mapping belongs to no thread, and a slot's state gives it one writer or any number of readers.
unsafe impl Send for SharedBuffers {}
// SAFETY: as above.
unsafe impl Sync for SharedBuffers {}

impl SharedBuffers {
    /// Returns new buffers, and the file that the other process maps.
    pub fn create() -> io::Result<(Arc<Self>, OwnedFd)> {
        // The limit applies to memory files too, and exceeding it raises a signal.
        if rustix::process::getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < FILE_BYTES as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = rustix::fs::memfd_create("sdm-buffers", MemfdFlags::CLOEXEC)?;
        rustix::fs::ftruncate(&file, FILE_BYTES as u64)?;
        Ok((Self::map(&file)?, file))
    }

    /// Maps a file from `create`.
    pub fn map(file: &OwnedFd) -> io::Result<Arc<Self>> {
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

    /// Lets the orders of this I/O process read their outgoing chunks straight into these buffers.
    pub fn share_with_orders(self: &Arc<Self>) {
        WITH_SUPERVISOR.get_or_init(|| Arc::clone(self));
    }

    /// `None` outside an I/O process.
    pub(crate) fn with_supervisor() -> Option<&'static Arc<Self>> {
        WITH_SUPERVISOR.get()
    }

    /// Claims the first slot that is not in use. Returns it with its previous state.
    fn claim_slot(&self) -> Option<(u8, u8)> {
        for slot in 0..SLOTS {
            // A slot that is in use keeps its state.
            let before = self.state(slot).fetch_max(CLAIMED, Ordering::AcqRel);
            if before <= FREE {
                return Some((slot, before));
            }
        }
        None
    }

    /// Claims a slot for a payload of this length, which `put` then need not copy.
    pub fn claim(self: &Arc<Self>, length: usize) -> Option<ClaimedSlot> {
        if !(PAYLOAD_BYTES_MIN..=SLOT_BYTES).contains(&length) {
            return None;
        }
        let (slot, before) = self.claim_slot()?;
        let address = self.address(slot);
        let suits_huge_page = length == SLOT_BYTES && address.addr().is_multiple_of(HUGE_PAGE_BYTES);
        if before == NEVER_USED && suits_huge_page {
            // Direct I/O is faster from a huge page. The kernel makes one only of a range that has a page already.
            // SAFETY: the slot is claimed, and the advice changes no content. If it fails, the pages stay small.
            unsafe {
                address.write_volatile(0);
                libc::madvise(address.cast(), HUGE_PAGE_BYTES, MADV_COLLAPSE);
            }
        }
        Some(ClaimedSlot(Payload { buffers: Arc::clone(self), slot, length }))
    }

    /// The slot that begins with the payload.
    fn slot_of(&self, payload: &[u8]) -> Option<u8> {
        let offset = payload.as_ptr().addr().checked_sub(self.start.addr())?;
        let slot = u8::try_from(offset / SLOT_BYTES).ok()?;
        (slot < SLOTS && offset.is_multiple_of(SLOT_BYTES) && !payload.is_empty()).then_some(slot)
    }

    /// Returns a slot with the payload, which the other process must then `take`. The payload is copied unless it is in
    /// a slot already.
    pub fn put(self: &Arc<Self>, payload: &[u8]) -> Option<u8> {
        if let Some(slot) = self.slot_of(payload) {
            self.state(slot).fetch_add(1, Ordering::AcqRel);
            return Some(slot);
        }
        let mut copy = self.claim(payload.len())?;
        copy.bytes_mut().copy_from_slice(payload);
        self.put(copy.0.as_ref())
    }

    /// Returns the payload that the other process has `put`, or `None` if there is no such payload.
    pub fn take(self: &Arc<Self>, slot: u8, length: usize) -> Option<Bytes> {
        let is_valid = slot < SLOTS && length <= SLOT_BYTES && self.state(slot).load(Ordering::Acquire) >= CLAIMED;
        is_valid.then(|| Bytes::from_owner(Payload { buffers: Arc::clone(self), slot, length }))
    }
}

impl Drop for SharedBuffers {
    fn drop(&mut self) {
        // SAFETY: each payload keeps this value alive, so nothing refers to the mapping.
        let _ = unsafe { rustix::mm::munmap(self.reserved, RESERVED_BYTES) };
    }
}

/// A slot that only its claimant uses so far. It is page-aligned, and may hold stale data.
pub struct ClaimedSlot(Payload);

impl ClaimedSlot {
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let Payload { buffers, slot, length } = &self.0;
        // SAFETY: the range is within the slot, and no other thread or process knows of the slot yet.
        unsafe { std::slice::from_raw_parts_mut(buffers.address(*slot), *length) }
    }

    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self.0)
    }
}

/// One use of a slot.
struct Payload {
    buffers: Arc<SharedBuffers>,
    slot: u8,
    length: usize,
}

impl AsRef<[u8]> for Payload {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range is within a slot, which no process writes until it is freed. The other process is this program.
        unsafe { std::slice::from_raw_parts(self.buffers.address(self.slot), self.length) }
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.buffers.state(self.slot).fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_slot_is_passed_in_place_and_stays_intact_until_both_sides_drop_it() {
        let (ours, file) = SharedBuffers::create().unwrap();
        let theirs = SharedBuffers::map(&file).unwrap();
        for sender_drops_first in [true, false] {
            let mut claimed = ours.claim(SLOT_BYTES).unwrap();
            claimed.bytes_mut().fill(7);
            let sent = claimed.freeze();
            assert_eq!(ours.put(&sent), Some(0));
            let received = theirs.take(0, SLOT_BYTES).unwrap();
            let (dropped, kept) = if sender_drops_first { (sent, received) } else { (received, sent) };
            drop(dropped);
            ours.claim(SLOT_BYTES).unwrap().bytes_mut().fill(8);
            assert!(kept.iter().all(|byte| *byte == 7));
        }
    }

    #[test]
    fn a_payload_in_the_middle_of_a_slot_is_copied() {
        let (buffers, _) = SharedBuffers::create().unwrap();
        let mut claimed = buffers.claim(SLOT_BYTES).unwrap();
        claimed.bytes_mut()[4096..].fill(7);
        let part = claimed.freeze().slice(4096..);
        let slot = buffers.put(&part).unwrap();
        assert!(buffers.take(slot, part.len()) == Some(part));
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
