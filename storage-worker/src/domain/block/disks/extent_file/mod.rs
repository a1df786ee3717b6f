//! Presents a volume's extents as a file.
//!
//! New extents still hold the data of their last owner. The file therefore tracks which blocks it has written, reads all
//! others as zeros, and zeroes them on the LUN before its record says that they are initialized:
//!
//! ```text
//! extend:  more extents ──▶ owner records ──▶ verify the domain's owner
//! sync:    zero the gaps ──▶ flush ──▶ verify the domain's owner ──▶ volume record ──▶ flush
//! ```
//!
//! - `claims`: the owner records of its extents.
//! - `data`: reads and writes.
//! - `domain_file`: the implementation of `DomainFile`.

mod claims;
mod data;
mod domain_file;

use data::read_parts;
use data::write_parts;
use std::io;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::RwLock;

use sdm_proto::block::Allocation;
use sdm_proto::block::MappedVolume;
use sdm_proto::failpoint;

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::VolumeError;
use crate::domain::block::disks::formats::owner_record::Creator;
use crate::domain::block::disks::formats::slot::VolumeRecord;
use crate::domain::block::disks::records::Records;
use crate::domain::block::disks::records::require_no_stray;
use crate::domain::block::disks::volume_context::VolumeContext;
use sdm_host_io::copy::is_zero;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::Progress;
use sdm_host_io::volume::RangeSet;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Zeroing reports progress and checks for cancellation after this many bytes.
const ZERO_BYTES: u64 = 16 << 20;

/// An erasure reads this much at once.
const ERASE_BYTES: u64 = 1 << 20;

/// The domain's owner is verified after this much I/O, because a restored cluster does not know of this host's grant.
const VERIFY_BYTES: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    /// A sync leaves the bytes after the highest write, because a copy is about to write most of them.
    Unpublished,
    /// A sync initializes every byte, because QEMU reads the extents without the record.
    Published,
}

pub(super) struct ExtentFile {
    entry: String,
    luns: Luns,
    volume_context: VolumeContext,
    users: u32,
    /// Held exclusively to zero gaps and to change part of a block, and shared for all other I/O. Taken before `state`.
    io: RwLock<()>,
    state: Mutex<State>,
}

struct State {
    allocation: Allocation,
    access: Access,
    /// The volume record that the next sync writes.
    next_record: VolumeRecord,
    /// The volume record in the slot. `None` if that is unknown.
    record_on_lun: Option<VolumeRecord>,
    /// The whole blocks that hold this volume's data or zeros.
    initialized: RangeSet,
    /// The number of extents, counted from the first, that are known to have this volume's owner records.
    claimed_extents: u32,
    /// No extent from this position on has an owner record. It exceeds `claimed_extents` if an earlier attempt got further.
    owner_records_end: u32,
    /// The I/O since the domain's owner was verified. `None` for a reader that accepts any owner.
    unverified_bytes: Option<u64>,
    is_changed: bool,
    needs_flush: bool,
    /// After a failed flush, it is unknown which writes the LUN has.
    is_poisoned: bool,
}

impl ExtentFile {
    /// A file for reading. The caller has verified the map and the record.
    pub fn new(luns: &Luns, volume_context: &VolumeContext, mapped: &MappedVolume, record: VolumeRecord) -> Self {
        let mut initialized = RangeSet::default();
        initialized.insert(0..record.initialized_bytes);
        let state = State {
            allocation: mapped.allocation.clone(),
            access: Access::Read,
            next_record: record,
            record_on_lun: Some(record),
            initialized,
            claimed_extents: record.extents(luns),
            owner_records_end: record.extents(luns),
            unverified_bytes: None,
            is_changed: false,
            needs_flush: false,
            is_poisoned: false,
        };
        let entry = format!("{}/{}", luns.domain(), record.volume);
        let users = mapped.users;
        Self {
            entry,
            luns: luns.clone(),
            volume_context: volume_context.clone(),
            users,
            io: RwLock::new(()),
            state: Mutex::new(state),
        }
    }

    /// Opens a volume for reading, after verifying all of its records.
    pub fn open(luns: &Luns, volume_context: &VolumeContext, mapped: &MappedVolume) -> Result<Self, DomainError> {
        let records = Records::read(luns, &mapped.allocation)?;
        if records.is_empty() {
            let volume = mapped.allocation.volume.to_string();
            return Err(StorageError::of_kind("open", volume, StorageErrorKind::NotFound).into());
        }
        let file = Self::new(luns, volume_context, mapped, records.verified()?);
        let mut state = file.state()?;
        state.owner_records_end = records.owner_records_end();
        state.unverified_bytes = Some(0);
        drop(state);
        Ok(file)
    }

    /// Makes an allocation an empty file, whatever an earlier attempt wrote to it.
    pub fn create(
        luns: &Luns,
        volume_context: &VolumeContext,
        mapped: &MappedVolume,
        creator: Creator,
    ) -> Result<Self, DomainError> {
        let records = Records::read(luns, &mapped.allocation)?;
        require_no_stray(&mapped.allocation, 0, &records.claims)?;
        let file = Self::new(luns, volume_context, mapped, VolumeRecord::new(&mapped.allocation, 0, creator));
        let mut state = file.state()?;
        state.access = Access::Unpublished;
        state.record_on_lun = None;
        state.claimed_extents = 0;
        state.owner_records_end = records.owner_records_end();
        state.unverified_bytes = Some(0);
        file.claim(&mut state, 1)?;
        // A checkpoint or a mark of that attempt must not outlive the data that it describes.
        if records.slot.record != Decoded::Empty {
            file.write_record(&mut state)?;
            file.flush(&mut state)?;
        }
        drop(state);
        Ok(file)
    }

    pub fn allow(&self, access: Access) -> Result<(), StorageError> {
        let mut state = self.state()?;
        // The next sync also covers what an earlier attempt wrote.
        state.access = access;
        state.needs_flush = true;
        Ok(())
    }

    pub fn creator(&self) -> Result<Creator, StorageError> {
        Ok(self.state()?.next_record.creator)
    }

    /// Durable with the next sync.
    pub fn take_over(&self, creator: Creator) -> Result<(), StorageError> {
        self.state()?.next_record.creator = creator;
        self.allow(Access::Unpublished)
    }

    /// Initializes every byte and writes the record. The caller flushes the LUNs.
    pub fn complete(&self) -> Result<(), DomainError> {
        let _io = self.io.write().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state()?;
        state.access = Access::Published;
        self.zero_gaps(&mut state)?;
        // Only a checkpoint leads to a record without a mark, and a volume that was never synced has none.
        if state.record_on_lun.is_some() {
            self.flush(&mut state)?;
        }
        self.write_record(&mut state)
    }

    /// Ends a guest's use of the volume, which gets this length. Durable when it returns, and so is what was erased.
    pub fn seal(&self, bytes: u64) -> Result<(), DomainError> {
        let mut state = self.state()?;
        state.next_record = VolumeRecord { before_guest: None, ..state.next_record.with_length(bytes) };
        state.access = Access::Published;
        state.is_changed = true;
        state.needs_flush = true;
        drop(state);
        self.make_durable()
    }

    /// Zeroes a range on the LUN without changing the volume's record. The caller flushes.
    pub fn erase(&self, range: Range<u64>) -> Result<(), DomainError> {
        let _io = self.io.write().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state()?;
        let mut at = range.start;
        while at < range.end {
            let start = at - at % BLOCK;
            let end = range.end.min(start + ERASE_BYTES);
            let mut blocks = vec![0; (end.next_multiple_of(BLOCK) - start) as usize];
            self.volume_context.check_in()?;
            self.count_io(&mut state, blocks.len() as u64)?;
            let parts = self.locate(&state, start..start + blocks.len() as u64)?;
            read_parts(&parts, &mut blocks, start)?;
            let erased = &mut blocks[(at - start) as usize..(end - start) as usize];
            // Writing zeros over zeros would fill a thin array.
            if !is_zero(erased) {
                erased.fill(0);
                write_parts(&parts, &blocks, start)?;
            }
            at = end;
        }
        Ok(())
    }

    pub fn bytes_and_allocation(&self) -> Result<(u64, Allocation), StorageError> {
        self.state().map(|state| (state.next_record.bytes, state.allocation.clone()))
    }

    fn state(&self) -> Result<MutexGuard<'_, State>, StorageError> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.is_poisoned {
            let entry = self.entry.clone();
            let source = io::Error::other("an earlier flush failed");
            return Err(StorageError { operation: "fsync", entry, kind: StorageErrorKind::Io, source });
        }
        Ok(state)
    }

    /// Counts I/O that is about to start, and verifies the domain's owner if that is due.
    fn count_io(&self, state: &mut State, bytes: u64) -> Result<(), DomainError> {
        let Some(unverified) = &mut state.unverified_bytes else { return Ok(()) };
        *unverified += bytes;
        if *unverified >= VERIFY_BYTES {
            self.luns.verify_owner()?;
            *unverified = 0;
        }
        Ok(())
    }

    /// The caller holds `io` exclusively. A little zeroing is never cancelled, so that an order can sync before it stops.
    fn zero_gaps(&self, state: &mut State) -> Result<(), DomainError> {
        let end = match state.access {
            Access::Published => state.next_record.bytes.next_multiple_of(BLOCK),
            Access::Unpublished | Access::Read => state.initialized.end(),
        };
        // An earlier sync that did not finish has cleared its claims.
        self.claim(state, state.next_record.extents(&self.luns))?;
        let zero = if self.luns.disposal.discards { Area::zero_thinly } else { Area::zero };
        let mut unreported = 0;
        while let Some(gap) = state.initialized.first_gap(end) {
            if unreported >= ZERO_BYTES {
                (self.volume_context.heartbeat)(Progress { done_bytes: gap.start, total_bytes: end });
                unreported = 0;
                if self.volume_context.cancel.is_set() {
                    return Err(VolumeError::Cancelled.into());
                }
            }
            let chunk = gap.start..gap.end.min(gap.start + ZERO_BYTES);
            self.count_io(state, chunk.end - chunk.start)?;
            state.needs_flush = true;
            if !failpoint::skips("plant.not-zeroed") {
                for (_, area) in &self.locate(state, chunk.clone())? {
                    zero(area)?;
                }
            }
            unreported += chunk.end - chunk.start;
            state.initialized.insert(chunk);
        }
        state.next_record.initialized_bytes = end;
        Ok(())
    }

    fn flush(&self, state: &mut State) -> Result<(), StorageError> {
        if !state.needs_flush {
            return Ok(());
        }
        state.needs_flush = false;
        let flushed = self.luns.flush();
        if flushed.is_err() {
            state.is_poisoned = true;
        }
        flushed
    }

    /// Writes the volume record if it has changed.
    fn write_record(&self, state: &mut State) -> Result<(), DomainError> {
        if state.record_on_lun != Some(state.next_record) {
            state.record_on_lun = None;
            state.needs_flush = true;
            state.next_record.write(&self.luns, &state.allocation)?;
            state.record_on_lun = Some(state.next_record);
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), DomainError> {
        let _io = self.io.write().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state()?;
        let zeroed = self.zero_gaps(&mut state);
        // Also after an error, because no write may be pending when the order ends.
        self.flush(&mut state)?;
        if zeroed.is_ok() {
            self.count_io(&mut state, VERIFY_BYTES)?;
            self.write_record(&mut state)?;
            self.flush(&mut state)?;
        }
        self.unclaim(&mut state)?;
        zeroed
    }
}
