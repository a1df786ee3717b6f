//! An open file on the simulated shared storage, with injected failures and journaled writes. When an NFS server does
//! not respond, writes are cached by the kernel and all other calls fail.

use super::WatchedStorage;
use crate::sim::invariants::fencing::Change;
use rustix::io::Errno;
use sdm_storage_worker::driver::DomainFile;
use sdm_storage_worker::driver::EntryStat;
use sdm_storage_worker::driver::ImageUsers;
use sdm_storage_worker::driver::SimulatedFile;
use sdm_storage_worker::driver::StorageError;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::PoisonError;

/// An open file. Its calls are synchronous and take no simulated time.
#[derive(Debug)]
pub(crate) struct WatchedFile {
    pub inner: SimulatedFile,
    pub storage: WatchedStorage,
    pub name: String,
    /// Unsynced writes of a process that is about to be killed, by offset. They are lost with the process: their
    /// write-back fails, and the error goes to the descriptor that is being closed.
    pub unsent: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl WatchedFile {
    /// Fails a call that needs a response if the server is silent or a failure is injected.
    fn asks(&self, operation: &'static str) -> Result<(), StorageError> {
        if self.storage.is_silent(&self.name) {
            return Err(StorageError::new(operation, &self.name, Errno::IO.into()));
        }
        self.storage.may_fail(operation, &self.name)
    }

    fn send(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        if self.storage.is_silent_from_now(&self.name) {
            self.storage.write_later(&self.inner, &self.name, bytes, offset);
            return Ok(());
        }
        self.storage.may_fail("write", &self.name)?;
        self.inner.write_at(bytes, offset)?;
        self.wrote();
        Ok(())
    }

    fn wrote(&self) {
        self.storage.note(Change::Write(self.name.clone()));
    }
}

impl DomainFile for WatchedFile {
    fn entry(&self) -> &str {
        self.inner.entry()
    }

    fn stat(&self) -> Result<EntryStat, StorageError> {
        self.inner.stat()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.asks("read")?;
        self.inner.read_at(buffer, offset)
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
        self.inner.extend_to(bytes)?;
        self.wrote();
        Ok(())
    }

    fn allocate(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.asks("fallocate")?;
        self.inner.allocate(range)
    }

    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.asks("fallocate")?;
        let grown = self.inner.grow(range)?;
        self.wrote();
        Ok(grown)
    }

    fn clone_from(&self, source: &Self, from: u64, length: u64, to: u64) -> Result<bool, StorageError> {
        self.asks("clone")?;
        let cloned = self.inner.clone_from(&source.inner, from, length, to)?;
        self.wrote();
        Ok(cloned)
    }

    fn begin_sync(&self) {
        self.inner.begin_sync();
    }

    fn sync(&self) -> Result<(), StorageError> {
        for (offset, bytes) in self.unsent.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            self.send(&bytes, offset)?;
        }
        self.asks("fsync")?;
        if self.storage.takes_loss(&self.name) {
            return Err(StorageError::new("fsync", &self.name, Errno::IO.into()));
        }
        self.inner.sync()
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        self.inner.next_data(offset)
    }

    fn probe_block_bytes(&self) -> Result<Option<u32>, StorageError> {
        self.inner.probe_block_bytes()
    }

    fn lock_against_writers(&self) -> Result<(), StorageError> {
        self.inner.lock_against_writers()
    }

    fn lock_as_writer(&self) -> Result<(), StorageError> {
        self.inner.lock_as_writer()
    }

    fn require_unused(&self, users: ImageUsers) -> Result<(), StorageError> {
        self.inner.require_unused(users)
    }
}
