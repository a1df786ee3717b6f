//! An open file on the simulated shared storage, with injected failures and journaled writes. When an NFS server does
//! not respond, writes are cached by the kernel and all other calls fail.

use super::WatchedStorage;
use super::nfs::Nfs;
use super::nfs::NfsVersion;
use super::stall::FileCall;
use crate::sim::invariants::fencing::Change;
use rustix::io::Errno;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_test_worker::SimulatedFile;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

/// One in-place write in this many stalls, while the nemesis allows it.
const WRITES_PER_STALL: u32 = 3;

/// An open file. Its calls are synchronous and take no simulated time.
#[derive(Debug)]
pub(crate) struct WatchedFile {
    inner: SimulatedFile,
    storage: WatchedStorage,
    name: String,
    /// Unsynced writes of a process that is about to be killed, by offset. They are lost with the process: their
    /// write-back fails, and the error goes to the descriptor that is being closed.
    unsent: Mutex<Vec<(u64, Vec<u8>)>>,
    /// The number of removals on the storage when the file last had a name. Counting links at every call is too slow.
    removals: AtomicU64,
    /// The file has no blocks, which stands in for the hole map of NFS 3.
    is_known_empty: AtomicBool,
}

impl WatchedFile {
    pub(super) fn new(inner: SimulatedFile, storage: WatchedStorage, name: String) -> Self {
        let removals = storage.storage.nfs.as_ref().map_or(0, Nfs::removals).into();
        Self { inner, storage, name, unsent: Mutex::default(), removals, is_known_empty: false.into() }
    }

    fn is_nfs_3(&self) -> bool {
        self.storage.storage.nfs.as_ref().is_some_and(|nfs| nfs.version == NfsVersion::V3)
    }

    /// Fails a call that needs a response if the server is silent, the file is gone or a failure is injected.
    fn asks(&self, operation: &'static str) -> Result<(), StorageError> {
        if self.storage.is_silent(&self.name) {
            return Err(StorageError::new(operation, &self.name, Errno::IO.into()));
        }
        self.require_handle(operation)?;
        self.storage.may_fail(operation, &self.name)
    }

    /// Fails if another host has removed the file and the server does not keep it.
    fn require_handle(&self, operation: &'static str) -> Result<(), StorageError> {
        if let Some(nfs) = &self.storage.storage.nfs
            && nfs.removals() != self.removals.load(Ordering::Relaxed)
        {
            if !nfs.keeps_removed(&self.storage.label.worker, &self.name) && self.inner.stat()?.links == 0 {
                return Err(StorageError::new(operation, &self.name, Errno::STALE.into()));
            }
            self.removals.store(nfs.removals(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Fails if QEMU holds a conflicting image lock. With `nolock`, a host sees only its own locks.
    fn meet_qemu(&self, users: ImageUsers) -> Result<(), StorageError> {
        let conflicts = self.storage.storage.open_images.users(&self.inner).iter().any(|user| {
            (user.writes || users == ImageUsers::All) && (!self.is_nfs_3() || user.host == self.storage.label.worker)
        });
        if conflicts { Err(StorageError::of_kind("lock", &self.name, StorageErrorKind::InUse)) } else { Ok(()) }
    }

    /// The private copy that stands for the file while its order is stalled.
    fn copy(&self) -> Option<SimulatedFile> {
        self.storage.storage.stalls.copy_for(&self.storage.label, self.inner.entry())
    }

    /// Executes a call, or records it if the order is stalled. Returns whether it changed the file.
    fn change(&self, call: FileCall) -> Result<bool, StorageError> {
        let WatchedStorage { storage, label, failed, .. } = &self.storage;
        let may_stall = !matches!(call, FileCall::Sync) && label.writes_in_place(&self.name);
        if may_stall && rand::random_ratio(1, WRITES_PER_STALL) {
            storage.stalls.begin(&self.inner, label, failed);
        }
        if let Some(copy) = self.copy() {
            let changed = call.execute(&copy);
            storage.stalls.record(call);
            return changed;
        }
        let changed = call.execute(&self.inner)?;
        if changed {
            self.storage.note(Change::Write(self.name.clone()));
        }
        Ok(changed)
    }

    fn send(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        if self.copy().is_none() && self.storage.is_silent_from_now(&self.name) {
            self.storage.write_later(&self.inner, &self.name, bytes, offset);
            return Ok(());
        }
        self.storage.may_fail("write", &self.name)?;
        let WatchedStorage { storage, label, .. } = &self.storage;
        for user in storage.open_images.users(&self.inner) {
            storage.journal.report(format!("{} was written while QEMU on {} used it: {label:?}", self.name, user.host));
        }
        self.change(FileCall::Write(offset, bytes.to_vec())).map(drop)
    }
}

impl DomainFile for WatchedFile {
    fn entry(&self) -> &str {
        self.inner.entry()
    }

    fn stat(&self) -> Result<EntryStat, StorageError> {
        self.require_handle("stat")?;
        let stat = self.inner.stat()?;
        let Some(copy) = self.copy().map(|copy| copy.stat()).transpose()? else { return Ok(stat) };
        Ok(EntryStat { bytes: copy.bytes, allocated_bytes: copy.allocated_bytes, ..stat })
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.asks("read")?;
        self.copy().as_ref().unwrap_or(&self.inner).read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        if self.storage.dead.is_none() {
            return self.send(bytes, offset);
        }
        self.unsent.lock().unwrap_or_else(PoisonError::into_inner).push((offset, bytes.to_vec()));
        Ok(())
    }

    fn extend_to(&self, bytes: u64) -> Result<(), StorageError> {
        self.asks("truncate")?;
        self.change(FileCall::Extend(bytes)).map(drop)
    }

    fn allocate(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.asks("fallocate")?;
        if self.is_nfs_3() { Ok(()) } else { self.inner.allocate(range) }
    }

    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.asks("fallocate")?;
        if self.is_nfs_3() { Ok(false) } else { self.change(FileCall::Grow(range)) }
    }

    fn clone_from(&self, source: &dyn DomainFile, from: u64, length: u64, to: u64) -> Result<bool, StorageError> {
        let Some(source) = source.downcast::<Self>() else { return Ok(false) };
        self.asks("clone")?;
        let cloned = self.inner.clone_from(&source.inner, from, length, to)?;
        self.storage.note(Change::Write(self.name.clone()));
        Ok(cloned)
    }

    fn begin_sync(&self) {
        self.inner.begin_sync();
    }

    fn sync(&self) -> Result<(), StorageError> {
        for (offset, bytes) in self.unsent.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            self.send(&bytes, offset)?;
        }
        if let Some(nfs) = self.storage.storage.nfs.as_ref().filter(|_| self.storage.is_silent(&self.name)) {
            nfs.sync_failed(&self.storage.label.worker, &self.name);
        }
        self.asks("fsync")?;
        if self.storage.takes_loss(&self.name) {
            return Err(StorageError::new("fsync", &self.name, Errno::IO.into()));
        }
        self.change(FileCall::Sync).map(drop)
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        if self.is_nfs_3() && !self.is_known_empty.load(Ordering::Relaxed) {
            return Ok(Some(offset..self.stat()?.bytes).filter(|rest| !rest.is_empty()));
        }
        self.copy().as_ref().unwrap_or(&self.inner).next_data(offset)
    }

    fn trust_block_count(&self) -> Result<(), StorageError> {
        self.is_known_empty.store(self.stat()?.allocated_bytes == 0, Ordering::Relaxed);
        Ok(())
    }

    fn probe_block_bytes(&self) -> Result<Option<u32>, StorageError> {
        self.inner.probe_block_bytes()
    }

    fn lock_against_writers(&self) -> Result<(), StorageError> {
        self.meet_qemu(ImageUsers::Writers)?;
        self.inner.lock_against_writers()
    }

    fn lock_as_writer(&self) -> Result<(), StorageError> {
        self.meet_qemu(ImageUsers::All)?;
        self.inner.lock_as_writer()
    }

    fn require_unused(&self, users: ImageUsers) -> Result<(), StorageError> {
        self.meet_qemu(users)?;
        self.inner.require_unused(users)
    }
}
