//! Positional reads and writes on an open regular file, with direct I/O where possible.
//!
//! A handle has two descriptors. Aligned parts use the O_DIRECT one, and the unaligned tail uses the other. `sync`
//! syncs each that may have written, because only the descriptor that wrote learns of a failed writeback.

use super::data_runs::next_run;
use super::file::IO_THREADS;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use rustix::fs::Advice;
use rustix::fs::AtFlags;
use rustix::fs::FallocateFlags;
use rustix::fs::FlockOperation;
use rustix::fs::StatxFlags;
use rustix::io::Errno;
use sdm_proto::runtime::sync_check::check_file_system;

use super::Caching;
use super::DIRECT_ALIGNMENT;
use super::DomainFile;
use super::EntryStat;
use super::ImageUsers;
use super::StorageError;
use super::StorageErrorKind;
use super::clone_range;
use super::file::call;
use super::file::entry_stat;
use super::image_lock;
use super::lock_holders::holders_text;
use super::mount::server_of;
use super::user::User;

#[derive(Debug)]
pub struct FileHandle {
    name: String,
    buffered: OwnedFd,
    direct: Option<OwnedFd>,
    caching: Caching,
    /// The user that opened the file. NFS checks some calls on an open file against the ids of the calling thread.
    user: User,
    /// The file is known to hold no data.
    is_empty: AtomicBool,
    /// The file system cannot reserve blocks. Asking again could make it wait for the writes in flight.
    cannot_allocate: AtomicBool,
    /// Whether `direct` has ever written. Otherwise its sync would only repeat that of `buffered`.
    has_written_directly: AtomicBool,
}

/// The size limit for one direct read into a temporary buffer.
const PAST_CACHE_BYTES: usize = 256 << 10;

impl FileHandle {
    pub(super) fn new(name: String, buffered: OwnedFd, direct: Option<OwnedFd>, caching: Caching, user: User) -> Self {
        Self {
            name,
            buffered,
            direct,
            caching,
            user,
            is_empty: AtomicBool::new(false),
            cannot_allocate: AtomicBool::new(false),
            has_written_directly: AtomicBool::new(false),
        }
    }

    /// A file that a client has opened with O_DIRECT, so it serves only aligned requests.
    pub fn of_client(file: OwnedFd) -> Self {
        Self::new("the client's file".to_owned(), file, None, Caching::DirectIfPossible, User::process())
    }

    fn call<T>(
        &self,
        point: &'static str,
        system_call: impl FnMut() -> rustix::io::Result<T>,
    ) -> Result<T, StorageError> {
        let _user = self.user.assume();
        call(point, &self.name, system_call)
    }

    /// How many leading bytes of a request can go through the O_DIRECT descriptor.
    fn direct_part(&self, memory: *const u8, length: usize, offset: u64) -> usize {
        let aligned = self.direct.is_some()
            && self.caching == Caching::DirectIfPossible
            && offset.is_multiple_of(DIRECT_ALIGNMENT as u64)
            && memory.addr().is_multiple_of(DIRECT_ALIGNMENT);
        if aligned { length - length % DIRECT_ALIGNMENT } else { 0 }
    }

    fn read_through(&self, file: &OwnedFd, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let mut done = 0;
        while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
            let at = offset.saturating_add(done as u64);
            let read = self.call("storage.read", || rustix::io::pread(file, &mut *rest, at))?;
            if read == 0 {
                break;
            }
            done += read;
            // A short direct read has met the end of the file; the rest is no longer aligned for another one.
            if read % DIRECT_ALIGNMENT != 0 && self.direct.is_some() {
                break;
            }
        }
        Ok(done)
    }

    /// Reads from the storage at any alignment, bypassing the page cache. The kernel writes dirty pages out first.
    fn read_past_cache(&self, direct: &OwnedFd, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let is_aligned = [buffer.as_ptr().addr(), buffer.len()].iter().all(|n| n.is_multiple_of(DIRECT_ALIGNMENT));
        if is_aligned && offset.is_multiple_of(DIRECT_ALIGNMENT as u64) {
            return self.read_through(direct, buffer, offset);
        }
        let bytes = buffer.len().saturating_add(2 * DIRECT_ALIGNMENT).min(PAST_CACHE_BYTES);
        let bytes = bytes.next_multiple_of(DIRECT_ALIGNMENT);
        let mut memory = vec![0; bytes + DIRECT_ALIGNMENT];
        let skew = memory.as_ptr().align_offset(DIRECT_ALIGNMENT);
        let mut done = 0;
        while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
            let at = offset.saturating_add(done as u64);
            let lead = (at % DIRECT_ALIGNMENT as u64) as usize;
            let wanted = (lead + rest.len()).next_multiple_of(DIRECT_ALIGNMENT).min(bytes);
            let block = memory.get_mut(skew..skew.saturating_add(wanted)).unwrap_or_default();
            let read = self.read_through(direct, block, at - lead as u64)?;
            let found = block.get(lead..read).unwrap_or_default();
            let length = found.len().min(rest.len());
            rest[..length].copy_from_slice(&found[..length]);
            done += length;
            if read < wanted {
                break;
            }
        }
        Ok(done)
    }

    fn write_through(&self, file: &OwnedFd, bytes: &[u8], offset: u64) -> Result<usize, StorageError> {
        let mut done = 0;
        while let Some(rest) = bytes.get(done..).filter(|rest| !rest.is_empty()) {
            let at = offset.saturating_add(done as u64);
            let written = self.call("storage.write", || rustix::io::pwrite(file, rest, at))?;
            if written == 0 {
                return Err(StorageError::new("write", &self.name, io::ErrorKind::WriteZero.into()));
            }
            done += written;
        }
        Ok(done)
    }
}

/// Some file systems take the flag at open and refuse the call, or want a larger alignment than 4 KiB.
fn wants_page_cache(error: &StorageError) -> bool {
    error.source.raw_os_error() == Some(Errno::INVAL.raw_os_error())
}

impl DomainFile for FileHandle {
    fn entry(&self) -> &str {
        &self.name
    }

    fn io_threads(&self) -> usize {
        IO_THREADS
    }

    fn stat(&self) -> Result<EntryStat, StorageError> {
        self.call("storage.stat", || rustix::fs::fstat(&self.buffered)).map(|stat| entry_stat(&stat))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        if let (Some(direct), Caching::ReadPastCache) = (&self.direct, self.caching) {
            match self.read_past_cache(direct, buffer, offset) {
                Err(error) if wants_page_cache(&error) => {}
                answer => return answer,
            }
        }
        let direct_part = self.direct_part(buffer.as_ptr(), buffer.len(), offset);
        let mut done = 0;
        if let (Some(direct), true) = (&self.direct, direct_part > 0) {
            let part = buffer.get_mut(..direct_part).unwrap_or_default();
            match self.read_through(direct, part, offset) {
                Ok(read) if read < direct_part => return Ok(read),
                Ok(read) => done = read,
                Err(error) if wants_page_cache(&error) => {}
                Err(error) => return Err(error),
            }
        }
        let rest = buffer.get_mut(done..).unwrap_or_default();
        let read = self.read_buffered(rest, offset.saturating_add(done as u64))?;
        Ok(done + read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        let direct_part = self.direct_part(bytes.as_ptr(), bytes.len(), offset);
        let mut done = 0;
        if let (Some(direct), true) = (&self.direct, direct_part > 0) {
            self.has_written_directly.store(true, Ordering::Relaxed);
            match self.write_through(direct, bytes.get(..direct_part).unwrap_or_default(), offset) {
                Ok(written) => done = written,
                Err(error) if wants_page_cache(&error) => {}
                Err(error) => return Err(error),
            }
        }
        let rest = bytes.get(done..).unwrap_or_default();
        self.write_through(&self.buffered, rest, offset.saturating_add(done as u64))?;
        Ok(())
    }

    fn extend_to(&self, bytes: u64) -> Result<(), StorageError> {
        if self.stat()?.bytes >= bytes {
            return Ok(());
        }
        self.call("storage.truncate", || rustix::fs::ftruncate(&self.buffered, bytes))
    }

    fn allocate(&self, range: Range<u64>) -> Result<(), StorageError> {
        if range.is_empty() || self.cannot_allocate.load(Ordering::Relaxed) {
            return Ok(());
        }
        let length = range.end - range.start;
        let allocated = self.call("storage.fallocate", || {
            rustix::fs::fallocate(&self.buffered, FallocateFlags::KEEP_SIZE, range.start, length)
        });
        match allocated {
            Err(error) if cannot_allocate(&error) => {
                self.cannot_allocate.store(true, Ordering::Relaxed);
                Ok(())
            }
            answer => answer,
        }
    }

    fn punch_hole(&self, range: Range<u64>) -> Result<bool, StorageError> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let length = range.end - range.start;
        match self.call("storage.fallocate", || rustix::fs::fallocate(&self.buffered, flags, range.start, length)) {
            Err(error) if cannot_allocate(&error) => Ok(false),
            answer => answer.map(|()| true),
        }
    }

    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError> {
        if range.is_empty() {
            return Ok(true);
        }
        // If space runs out, mode 0 would leave the file partly extended, so reserve the blocks past the end first. NFS
        // cannot do that, so the caller must check the length after an error.
        self.allocate(range.clone())?;
        // Mode 0 makes the file as long as the range's end where it is shorter, and does nothing to its size where it
        // is longer. `ftruncate` would cut it if another process made it longer since it was looked at.
        let length = range.end - range.start;
        let grown = self.call("storage.fallocate", || {
            rustix::fs::fallocate(&self.buffered, FallocateFlags::empty(), range.start, length)
        });
        match grown {
            Err(error) if cannot_allocate(&error) => Ok(false),
            answer => answer.map(|()| true),
        }
    }

    fn clone_from(&self, source: &dyn DomainFile, from: u64, length: u64, to: u64) -> Result<bool, StorageError> {
        let Some(source) = source.downcast::<Self>() else { return Ok(false) };
        let cloned = self.call("storage.clone", || {
            clone_range::clone_range(self.buffered.as_fd(), source.buffered.as_fd(), from, length, to)
        });
        match cloned {
            Err(error) if cannot_clone(&error) => Ok(false),
            Err(error) if error.is(StorageErrorKind::AccessDenied) && self.user != source.user => Ok(false),
            answer => answer.map(|()| true),
        }
    }

    fn copy_on_server(&self, source: &dyn DomainFile, range: Range<u64>) -> Result<bool, StorageError> {
        let Some(source) = source.downcast::<Self>() else { return Ok(false) };
        // One call has one user, who may not be able to access both files.
        if self.user != source.user {
            return Ok(false);
        }
        if range.is_empty() {
            let _user = self.user.assume();
            let server = server_of(self.buffered.as_fd());
            return Ok(server.is_some() && server == server_of(source.buffered.as_fd()));
        }
        let mut at = range.start;
        while at < range.end {
            let length = usize::try_from(range.end - at).unwrap_or(usize::MAX);
            let copied = self.call("storage.write", || {
                rustix::fs::copy_file_range(
                    &source.buffered,
                    Some(&mut { at }),
                    &self.buffered,
                    Some(&mut { at }),
                    length,
                )
            });
            match copied {
                Err(error) if cannot_clone(&error) => return Ok(false),
                Ok(0) => return Ok(false),
                copied => at += copied? as u64,
            }
        }
        Ok(true)
    }

    fn begin_sync(&self) {
        // A later sync reports any error.
        clone_range::begin_writing_out(self.buffered.as_fd());
    }

    fn sync(&self) -> Result<(), StorageError> {
        let _user = self.user.assume();
        if let Some(direct) = &self.direct
            && self.has_written_directly.load(Ordering::Relaxed)
        {
            self.call("storage.fsync", || rustix::fs::fdatasync(direct))?;
        }
        self.call("storage.fsync", || rustix::fs::fdatasync(&self.buffered))?;
        match check_file_system(&self.buffered) {
            // The descriptor is read-only, so nothing was written through it.
            Err(error) if error.raw_os_error() == Some(Errno::BADF.raw_os_error()) => {}
            served => served.map_err(|error| StorageError::new("fsync", &self.name, error))?,
        }
        if self.caching == Caching::ReadPastCache {
            // Pages that an earlier sync failed to write look clean, and a partial page write must not build on them.
            // This is best effort: reads do not rely on it if direct I/O is available.
            let _ = rustix::fs::fadvise(&self.buffered, 0, None, Advice::DontNeed);
        }
        Ok(())
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        if self.is_empty.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let seek = |to| self.call("storage.seek", || rustix::fs::seek(&self.buffered, to));
        next_run(offset, seek, || Ok(self.stat()?.bytes))
    }

    fn trust_block_count(&self) -> Result<(), StorageError> {
        // An NFS client must ask the server, and not answer from its attribute cache.
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let found =
            self.call("storage.stat", || rustix::fs::statx(&self.buffered, "", how, StatxFlags::BASIC_STATS))?;
        let is_counted = found.stx_mask & StatxFlags::BLOCKS.bits() != 0;
        self.is_empty.store(is_counted && found.stx_blocks == 0, Ordering::Relaxed);
        Ok(())
    }

    fn probe_block_bytes(&self) -> Result<Option<u32>, StorageError> {
        let Some(direct) = &self.direct else { return Ok(None) };
        self.has_written_directly.store(true, Ordering::Relaxed);
        // Twice the alignment holds one aligned block wherever it begins.
        let memory = vec![0; 2 * DIRECT_ALIGNMENT];
        let skew = memory.as_ptr().align_offset(DIRECT_ALIGNMENT);
        for length in [512_u32, 4096] {
            let block = memory.get(skew..).and_then(|rest| rest.get(..length as usize)).unwrap_or_default();
            match self.call("storage.write", || rustix::io::pwrite(direct, block, 0)) {
                Err(error) if wants_page_cache(&error) => {}
                answer => return answer.map(|_| Some(length)),
            }
        }
        Ok(None)
    }

    fn lock_against_writers(&self) -> Result<(), StorageError> {
        let _user = self.user.assume();
        image_lock::lock_against_writers(self.buffered.as_fd()).map_err(|error| self.not_locked(error))
    }

    fn lock_as_writer(&self) -> Result<(), StorageError> {
        let _user = self.user.assume();
        image_lock::lock_as_writer(self.buffered.as_fd()).map_err(|error| self.not_locked(error))
    }

    fn is_flocked(&self) -> bool {
        let _user = self.user.assume();
        let lock = |operation| rustix::fs::flock(&self.buffered, operation);
        lock(FlockOperation::NonBlockingLockShared).and_then(|()| lock(FlockOperation::Unlock))
            == Err(Errno::WOULDBLOCK)
    }

    fn require_unused(&self, users: ImageUsers) -> Result<(), StorageError> {
        let _user = self.user.assume();
        let is_used = match users {
            ImageUsers::Writers => image_lock::has_writer(self.buffered.as_fd()),
            ImageUsers::All => image_lock::is_open_as_image(self.buffered.as_fd()),
        };
        match is_used {
            Ok(false) => Ok(()),
            Ok(true) => Err(self.not_locked(Errno::AGAIN.into())),
            // A file system without locks has no lock holders, and its garbage must still be collected.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
            Err(error) => Err(self.not_locked(error)),
        }
    }
}

impl FileHandle {
    fn not_locked(&self, error: io::Error) -> StorageError {
        if image_lock::is_lock_conflict(&error) {
            // Only root sees the processes of other users.
            let _user = User::process().assume();
            return StorageError::in_use(&self.name, &holders_text(self.buffered.as_fd()));
        }
        StorageError { operation: "lock", entry: self.name.clone(), kind: StorageErrorKind::Other, source: error }
    }

    fn read_buffered(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let mut done = 0;
        while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
            let at = offset.saturating_add(done as u64);
            match self.call("storage.read", || rustix::io::pread(&self.buffered, &mut *rest, at))? {
                0 => break,
                read => done += read,
            }
        }
        Ok(done)
    }
}

/// Another file system, one without shared blocks, or a range that does not begin and end at a block.
fn cannot_clone(error: &StorageError) -> bool {
    matches!(
        error.source.raw_os_error().map(Errno::from_raw_os_error),
        Some(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::XDEV | Errno::NOTTY | Errno::TXTBSY)
    )
}

fn cannot_allocate(error: &StorageError) -> bool {
    matches!(
        error.source.raw_os_error().map(Errno::from_raw_os_error),
        Some(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL)
    )
}
