//! Presents a volume's extents as a file.
//!
//! New extents still hold the data of their last owner. The file therefore tracks which blocks it has written, reads all
//! others as zeros, and zeroes them on the LUN before its record says that they are initialized:
//!
//! ```text
//! extend:  more extents ──▶ owner records ──▶ verify the domain's owner
//! sync:    zero the gaps ──▶ flush ──▶ verify the domain's owner ──▶ volume record ──▶ flush
//! ```

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::RwLock;

use sdm_proto::block::Allocation;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::WantedExtents;
use sdm_proto::failpoint;

use super::BLOCK_BYTES;
use super::VolumeError;
use super::owner_record::Creator;
use super::owner_record::record_areas;
use super::owner_record::runs_at;
use super::owner_record::write_records;
use super::records::Claim;
use super::records::Records;
use super::records::read_claims;
use super::records::require_no_stray;
use super::slot::VolumeRecord;
use super::volume_context::VolumeContext;
use crate::copy::is_zero;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::checksummed::Sealed;
use crate::driver::DomainFile;
use crate::driver::EntryKind;
use crate::driver::EntryStat;
use crate::driver::ImageUsers;
use crate::driver::StorageError;
use crate::driver::StorageErrorKind;
use crate::order::Progress;
use crate::volume::RangeSet;
use crate::volume::VOLUME_BYTES_MAX;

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
    /// What the next sync stores.
    record: VolumeRecord,
    /// What the slot holds, if that is known.
    stored: Option<VolumeRecord>,
    /// The whole blocks that hold this volume's data or zeros.
    initialized: RangeSet,
    /// The positions below this have their owner records.
    claimed: u32,
    /// No position from here on has a record. An earlier attempt may have claimed more than this one.
    recorded: u32,
    /// The I/O since the domain's owner was verified. `None` for a reader that accepts any owner.
    unverified_bytes: Option<u64>,
    is_changed: bool,
    needs_flush: bool,
    /// After a failed flush, it is unknown which writes the LUN has.
    is_poisoned: bool,
}

/// Places on the LUNs, each with its offset in the file.
type Parts = Vec<(u64, Area)>;

impl ExtentFile {
    /// A file for reading. The caller vouches for the map and the record.
    pub fn new(luns: &Luns, volume_context: &VolumeContext, mapped: &MappedVolume, record: VolumeRecord) -> Self {
        let mut initialized = RangeSet::default();
        initialized.insert(0..record.initialized_bytes);
        let state = State {
            allocation: mapped.allocation.clone(),
            access: Access::Read,
            record,
            stored: Some(record),
            initialized,
            claimed: record.extents(luns),
            recorded: record.extents(luns),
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
        state.recorded = records.recorded();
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
        state.stored = None;
        state.claimed = 0;
        state.recorded = records.recorded();
        state.unverified_bytes = Some(0);
        file.claim(&mut state, 1)?;
        // A checkpoint or a mark of that attempt must not outlive the data that it describes.
        if records.slot.record != Sealed::Empty {
            file.store(&mut state)?;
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
        Ok(self.state()?.record.creator)
    }

    /// Durable with the next sync.
    pub fn take_over(&self, creator: Creator) -> Result<(), StorageError> {
        self.state()?.record.creator = creator;
        self.allow(Access::Unpublished)
    }

    /// Initializes every byte and writes the record. The caller flushes the LUNs.
    pub fn complete(&self) -> Result<(), DomainError> {
        let _io = self.io.write().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state()?;
        state.access = Access::Published;
        self.zero_gaps(&mut state)?;
        // Only a checkpoint leads to a record without a mark, and a volume that was never synced has none.
        if state.stored.is_some() {
            self.flush(&mut state)?;
        }
        self.store(&mut state)
    }

    /// Ends a guest's use of the volume, which gets this length. Durable when it returns, and so is what was erased.
    pub fn seal(&self, bytes: u64) -> Result<(), DomainError> {
        let mut state = self.state()?;
        state.record = VolumeRecord { before_guest: None, ..state.record.with_length(bytes) };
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
        self.state().map(|state| (state.record.bytes, state.allocation.clone()))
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

    /// Gives the first `count` positions their owner records, and asks for the extents that are missing.
    fn claim(&self, state: &mut State, count: u32) -> Result<(), DomainError> {
        if count <= state.claimed {
            return Ok(());
        }
        if count > state.allocation.extent_count() {
            state.allocation = self.request_extents(&state.allocation, count)?;
        }
        let positions = state.claimed..count;
        let claims = read_claims(&self.luns, &state.allocation, positions.clone())?;
        require_no_stray(&state.allocation, positions.start, &claims)?;
        // A restored cluster takes the domain over and then scans it. The first check keeps records out of the extents
        // that it found free. The second one proves that its scan sees these records.
        self.luns.verify_owner()?;
        state.recorded = state.recorded.max(count);
        state.needs_flush = true;
        write_records(&self.luns, &state.allocation, positions, state.record.creator)?;
        self.luns.verify_owner()?;
        state.claimed = count;
        Ok(())
    }

    /// Requests that the allocation grows to `count` extents. The grant must begin with the extents that it already has.
    fn request_extents(&self, current: &Allocation, count: u32) -> Result<Allocation, DomainError> {
        let wanted = WantedExtents { allocation: current.id, bytes: self.luns.layout().bytes_of(count) };
        let granted = match (self.volume_context.extents)(wanted) {
            Ok(granted) => granted,
            Err(Some(shortage)) => return Err(VolumeError::NoExtents(shortage).into()),
            Err(None) => return Err(VolumeError::Cancelled.into()),
        };
        let present = current.extent_count() as usize;
        let extends_current = granted.id == current.id && granted.extents().take(present).eq(current.extents());
        if !extends_current {
            return Err(VolumeError::BadOrder(format!("the extents of `{}` have moved", self.entry)).into());
        }
        Ok(granted)
    }

    /// Clears the records that an unfinished growth left beyond the stored length, so that the cluster frees their extents.
    /// An order that has changed nothing may be running without fencing, and must not do that.
    fn unclaim(&self, state: &mut State) -> Result<(), DomainError> {
        let is_writer = state.access == Access::Published && state.is_changed;
        let Some(stored) = state.stored else { return Ok(()) };
        let used = stored.extents(&self.luns);
        if !is_writer || used >= state.recorded {
            return Ok(());
        }
        let claims = read_claims(&self.luns, &state.allocation, used..state.recorded)?;
        let kept = used + claims.iter().rposition(Claim::is_stray).map_or(0, |index| index as u32 + 1);
        self.luns.verify_owner()?;
        state.claimed = used;
        state.needs_flush = true;
        record_areas(&self.luns, &state.allocation, kept..state.recorded)?.iter().try_for_each(Area::zero)?;
        self.flush(state)?;
        state.recorded = kept;
        Ok(())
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

    /// Prepares a change that ends at `end`, and extends the file to there. The caller holds `io`.
    fn begin_change(&self, end: u64) -> Result<MutexGuard<'_, State>, DomainError> {
        let mut state = self.state()?;
        if state.access == Access::Read {
            return Err(VolumeError::BadOrder(format!("`{}` is open only for reading", self.entry)).into());
        }
        if end > VOLUME_BYTES_MAX {
            return Err(StorageError::of_kind("write", &self.entry, StorageErrorKind::TooLarge).into());
        }
        self.claim(&mut state, self.luns.layout().extents_for(end))?;
        let length = state.record.bytes;
        let used = (state.record.bytes % BLOCK) as usize;
        if end > length && used > 0 {
            // A power failure can have kept a write to the rest of the last block, and lost the length.
            let mut block = vec![0; BLOCK_BYTES];
            let start = length - used as u64;
            let parts = self.locate_data(&state, start..start + BLOCK)?;
            read_parts(&parts, &mut block, start)?;
            if !is_zero(&block[used..]) {
                block[used..].fill(0);
                write_parts(&parts, &block, start)?;
            }
        }
        if !state.is_changed {
            state.is_changed = true;
            state.record.changes = state.record.changes.wrapping_add(1);
        }
        state.record.bytes = length.max(end);
        state.needs_flush = true;
        Ok(state)
    }

    fn locate(&self, state: &State, range: Range<u64>) -> Result<Parts, VolumeError> {
        let layout = self.luns.layout();
        let mut parts = Parts::new();
        let mut at = range.start;
        let positions = (range.start / layout.extent_bytes) as u32..layout.extents_for(range.end);
        let extents = runs_at(&state.allocation, positions).into_iter().flat_map(|run| run.extents());
        for extent in extents.map_while(|extent| self.luns.extent(extent)) {
            let within = at % layout.extent_bytes;
            let area = Area::new(&extent.lun, extent.offset + within, (extent.bytes - within).min(range.end - at));
            let start = at;
            at += area.bytes;
            match parts.last_mut() {
                Some((_, last)) if Arc::ptr_eq(&last.lun, &area.lun) && last.offset + last.bytes == area.offset => {
                    last.bytes += area.bytes;
                }
                _ => parts.push((start, area)),
            }
        }
        if at < range.end {
            return Err(VolumeError::BadOrder(format!("byte {at} of `{}` is in no extent", self.entry)));
        }
        Ok(parts)
    }

    /// Locates the initialized blocks of a range.
    fn locate_data(&self, state: &State, mut range: Range<u64>) -> Result<Parts, VolumeError> {
        let mut parts = Parts::new();
        while let Some(data) = state.initialized.first_in(range.clone()) {
            range.start = data.end;
            parts.extend(self.locate(state, data)?);
        }
        Ok(parts)
    }

    fn read_blocks(&self, buffer: &mut [u8], offset: u64) -> Result<(), DomainError> {
        self.count_io(&mut *self.state()?, buffer.len() as u64)?;
        let parts = self.locate_data(&*self.state()?, offset..offset + buffer.len() as u64)?;
        Ok(read_parts(&parts, buffer, offset)?)
    }

    fn write_blocks(&self, bytes: &[u8], offset: u64) -> Result<(), DomainError> {
        let range = offset..offset + bytes.len() as u64;
        self.count_io(&mut *self.state()?, bytes.len() as u64)?;
        let parts = self.locate(&*self.state()?, range.clone())?;
        write_parts(&parts, bytes, offset)?;
        self.state()?.initialized.insert(range);
        Ok(())
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DomainError> {
        let _io = self.io.read().unwrap_or_else(PoisonError::into_inner);
        let length = self.state()?.record.bytes.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..length];
        let skipped = (offset % BLOCK) as usize;
        let is_aligned = skipped == 0 && length.is_multiple_of(BLOCK_BYTES);
        if length == 0 || is_aligned {
            self.read_blocks(buffer, offset)?;
        } else {
            let mut blocks = vec![0; (skipped + length).next_multiple_of(BLOCK_BYTES)];
            self.read_blocks(&mut blocks, offset - skipped as u64)?;
            buffer.copy_from_slice(&blocks[skipped..skipped + length]);
        }
        Ok(length)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> Result<(), DomainError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = offset.saturating_add(bytes.len() as u64);
        let skipped = (offset % BLOCK) as usize;
        let is_aligned = skipped == 0 && end.is_multiple_of(BLOCK);
        if is_aligned {
            let _io = self.io.read().unwrap_or_else(PoisonError::into_inner);
            drop(self.begin_change(end)?);
            return self.write_blocks(bytes, offset);
        }
        let _io = self.io.write().unwrap_or_else(PoisonError::into_inner);
        drop(self.begin_change(end)?);
        let mut blocks = vec![0; (skipped + bytes.len()).next_multiple_of(BLOCK_BYTES)];
        let start = offset - skipped as u64;
        let last = blocks.len() - BLOCK_BYTES;
        self.read_blocks(&mut blocks[..BLOCK_BYTES], start)?;
        if last > 0 {
            self.read_blocks(&mut blocks[last..], start + last as u64)?;
        }
        blocks[skipped..skipped + bytes.len()].copy_from_slice(bytes);
        self.write_blocks(&blocks, start)
    }

    /// The caller holds `io` exclusively. A little zeroing is never cancelled, so that an order can sync before it stops.
    fn zero_gaps(&self, state: &mut State) -> Result<(), DomainError> {
        let end = match state.access {
            Access::Published => state.record.bytes.next_multiple_of(BLOCK),
            Access::Unpublished | Access::Read => state.initialized.end(),
        };
        // An earlier sync that did not finish has cleared its claims.
        self.claim(state, state.record.extents(&self.luns))?;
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
                self.locate(state, chunk.clone())?.iter().try_for_each(|(_, area)| area.zero())?;
            }
            unreported += chunk.end - chunk.start;
            state.initialized.insert(chunk);
        }
        state.record.initialized_bytes = end;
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

    /// Writes the record if it has changed.
    fn store(&self, state: &mut State) -> Result<(), DomainError> {
        if state.stored != Some(state.record) {
            state.stored = None;
            state.needs_flush = true;
            state.record.write(&self.luns, &state.allocation)?;
            state.stored = Some(state.record);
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
            self.store(&mut state)?;
            self.flush(&mut state)?;
        }
        self.unclaim(&mut state).and(zeroed)
    }
}

/// Fills the ranges between the parts with zeros.
fn read_parts(parts: &Parts, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
    let mut filled = 0;
    for (at, area) in parts {
        let start = (at - offset) as usize;
        buffer[filled..start].fill(0);
        filled = start + area.bytes as usize;
        area.lun.read_at(&mut buffer[start..filled], area.offset)?;
    }
    buffer[filled..].fill(0);
    Ok(())
}

fn write_parts(parts: &Parts, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
    for (at, area) in parts {
        let start = (at - offset) as usize;
        area.lun.write_at(&bytes[start..][..area.bytes as usize], area.offset)?;
    }
    Ok(())
}

impl DomainFile for ExtentFile {
    fn entry(&self) -> &str {
        &self.entry
    }

    fn stat(&self) -> Result<EntryStat, StorageError> {
        let state = self.state()?;
        Ok(EntryStat {
            kind: EntryKind::File,
            bytes: state.record.bytes,
            // The cluster frees the extents beyond this, so it must cover every record.
            allocated_bytes: self.luns.layout().bytes_of(state.recorded),
            links: self.users.into(),
            modified: state.record.changes,
            ownership: Default::default(),
        })
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.read(buffer, offset).map_err(|error| error.into_storage("read", &self.entry))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        self.write(bytes, offset).map_err(|error| error.into_storage("write", &self.entry))
    }

    fn extend_to(&self, bytes: u64) -> Result<(), StorageError> {
        let _io = self.io.read().unwrap_or_else(PoisonError::into_inner);
        self.begin_change(bytes).map(drop).map_err(|error| error.into_storage("truncate", &self.entry))
    }

    /// Every byte below the length has its extent.
    fn allocate(&self, _range: Range<u64>) -> Result<(), StorageError> {
        Ok(())
    }

    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.extend_to(range.end).map(|()| true)
    }

    fn clone_from(&self, _source: &dyn DomainFile, _from: u64, _length: u64, _to: u64) -> Result<bool, StorageError> {
        Ok(false)
    }

    fn begin_sync(&self) {}

    fn sync(&self) -> Result<(), StorageError> {
        // Callers recognize a failed sync by its operation.
        let failed = |error: DomainError| StorageError { operation: "fsync", ..error.into_storage("", &self.entry) };
        self.make_durable().map_err(failed)
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        let state = self.state()?;
        Ok(state.initialized.first_in(offset..state.record.bytes))
    }

    fn has_holes(&self) -> bool {
        false
    }

    fn probe_block_bytes(&self) -> Result<Option<u32>, StorageError> {
        Ok(Some(self.luns.geometry().sector_bytes()))
    }

    // QEMU's image locks do not reach across hosts on a LUN. The cluster's locks and the leases exclude other users.

    fn lock_against_writers(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn lock_as_writer(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn require_unused(&self, _users: ImageUsers) -> Result<(), StorageError> {
        Ok(())
    }
}
