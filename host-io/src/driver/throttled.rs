//! Storage that holds an order to its speed limit. Every kind of job reads and writes through it, and holes are
//! never read or written, so only real I/O counts. A new method of `DomainFile` that moves data must be limited here too.
//!
//! Input chunks are acknowledged one by one, so that a paused order never blocks the frame that resumes it.

use super::DomainDriver;
use super::DomainFile;
use super::DomainOwnership;
use super::Entry;
use super::EntryPath;
use super::EntryStat;
use super::ImageUsers;
use super::Lun;
use super::LunAccess;
use super::LunProperties;
use super::Mount;
use super::OpenHow;
use super::Overlap;
use super::Space;
use super::Storage;
use super::StorageError;
use crate::order::CancelFlag;
use crate::order::Direction;
use crate::order::OrderContext;
use crate::order::Throttle;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

/// How much of a LUN is zeroed between two waits.
const ZERO_BYTES: u64 = 8 << 20;

/// Where an order waits for its speed limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    /// Before each read and write, which blocks the thread, and before it opens or renames anything.
    BeforeIo,
    /// Only before it opens or renames anything, which includes publishing. For a simulation that has one thread.
    BeforeNames,
}

/// A storage, a driver, a file or a LUN.
#[derive(Debug)]
pub struct Throttled<T> {
    inner: T,
    gate: Arc<Gate>,
}

/// A cancelled order passes without waiting, and stops at its next check of the flag.
#[derive(Debug)]
struct Gate {
    throttle: Throttle,
    cancel: CancelFlag,
    waiting: Waiting,
    /// By direction. Only the thread that holds it polls the throttle.
    turns: [Mutex<()>; 2],
}

impl Gate {
    fn start(&self, direction: Direction, bytes: usize) {
        if self.waiting == Waiting::BeforeNames {
            return self.throttle.charge(direction, bytes as i128);
        }
        let _turn = self.turns[direction as usize].lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(wait) = self.throttle.try_start(direction, bytes)
            && !self.cancel.is_set()
        {
            std::thread::sleep(wait);
        }
    }

    async fn settle(&self) {
        while let Some(wait) = self.throttle.unsettled()
            && !self.cancel.is_set()
        {
            tokio::time::sleep(wait).await;
        }
    }
}

impl<T> Throttled<T> {
    pub fn new(inner: T, context: &OrderContext, waiting: Waiting) -> Self {
        let throttle = context.throttle.clone();
        let cancel = context.cancel.clone();
        Self { inner, gate: Arc::new(Gate { throttle, cancel, waiting, turns: Default::default() }) }
    }

    fn wrap<U>(&self, inner: U) -> Throttled<U> {
        Throttled { inner, gate: Arc::clone(&self.gate) }
    }
}

impl<S: Storage> Storage for Throttled<S> {
    type Driver = Throttled<S::Driver>;

    async fn open_root(&self, path: &Path) -> Result<Self::Driver, StorageError> {
        Ok(self.wrap(self.inner.open_root(path).await?))
    }

    async fn open_lun(&self, path: &Path, access: LunAccess) -> Result<Arc<dyn Lun>, StorageError> {
        self.gate.settle().await;
        Ok(Arc::new(self.wrap(self.inner.open_lun(path, access).await?)))
    }

    fn overlap(&self) -> Overlap {
        self.inner.overlap()
    }

    fn find_lun(&self, directory: &Path, wwid: &str) -> Option<PathBuf> {
        self.inner.find_lun(directory, wwid)
    }
}

impl Throttled<Arc<dyn Lun>> {
    fn limited(
        &self,
        direction: Direction,
        bytes: usize,
        call: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.gate.start(direction, bytes);
        call().inspect(|()| self.gate.throttle.count(direction, bytes))
    }

    fn zero_in_parts(
        &self,
        range: Range<u64>,
        zero: impl Fn(Range<u64>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        for start in range.clone().step_by(ZERO_BYTES as usize) {
            let bytes = ZERO_BYTES.min(range.end - start);
            self.limited(Direction::Write, bytes as usize, || zero(start..start + bytes))?;
        }
        Ok(())
    }
}

impl Lun for Throttled<Arc<dyn Lun>> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.limited(Direction::Read, buffer.len(), || self.inner.read_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        self.limited(Direction::Write, bytes.len(), || self.inner.write_at(bytes, offset))
    }

    fn zero(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.zero_in_parts(range, |part| self.inner.zero(part))
    }

    fn zero_thinly(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.zero_in_parts(range, |part| self.inner.zero_thinly(part))
    }

    fn discard(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.inner.discard(range)
    }

    fn path(&self) -> &str {
        self.inner.path()
    }

    fn bytes(&self) -> u64 {
        self.inner.bytes()
    }

    fn wwid(&self) -> &str {
        self.inner.wwid()
    }

    fn io_threads(&self) -> usize {
        self.inner.io_threads()
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.inner.flush()
    }

    fn properties(&self) -> Result<LunProperties, StorageError> {
        self.inner.properties()
    }

    fn claim(&self) -> Result<Box<dyn Send + Sync>, StorageError> {
        self.inner.claim()
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        self.inner.next_data(offset)
    }

    fn signature(&self) -> Option<String> {
        self.inner.signature()
    }
}

impl<D: DomainDriver> DomainDriver for Throttled<D> {
    type File = Throttled<D::File>;

    async fn open(&self, path: &EntryPath, how: OpenHow) -> Result<Self::File, StorageError> {
        self.gate.settle().await;
        Ok(self.wrap(self.inner.open(path, how).await?))
    }

    async fn subdirectory(&self, path: &EntryPath) -> Result<Self, StorageError> {
        Ok(self.wrap(self.inner.subdirectory(path).await?))
    }

    async fn rename(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        self.gate.settle().await;
        self.inner.rename(from, to).await
    }

    async fn create_directory(&self, path: &EntryPath, mode: u32) -> Result<(), StorageError> {
        self.inner.create_directory(path, mode).await
    }

    async fn link(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        self.inner.link(from, to).await
    }

    async fn unlink(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.inner.unlink(path).await
    }

    async fn remove_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.inner.remove_directory(path).await
    }

    async fn list(&self, path: &EntryPath) -> Result<Vec<Entry>, StorageError> {
        self.inner.list(path).await
    }

    async fn stat(&self, path: &EntryPath) -> Result<Option<EntryStat>, StorageError> {
        self.inner.stat(path).await
    }

    async fn sync_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.inner.sync_directory(path).await
    }

    async fn space(&self) -> Result<Space, StorageError> {
        self.inner.space().await
    }

    async fn is_mounted(&self) -> Result<bool, StorageError> {
        self.inner.is_mounted().await
    }

    fn overlap(&self) -> Overlap {
        self.inner.overlap()
    }

    fn is_at_its_path(&self) -> Result<bool, StorageError> {
        self.inner.is_at_its_path()
    }

    async fn mount(&self) -> Result<Mount, StorageError> {
        self.inner.mount().await
    }

    fn ownership(&self) -> Option<DomainOwnership> {
        self.inner.ownership()
    }

    fn request_ownership(&mut self, uid: Option<u32>, gid: Option<u32>, mode: u32) {
        self.inner.request_ownership(uid, gid, mode);
    }

    fn read_ownership(&mut self, model: &EntryPath, mode: u32) -> Result<(), StorageError> {
        self.inner.read_ownership(model, mode)
    }
}

impl<F: DomainFile> DomainFile for Throttled<F> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.gate.start(Direction::Read, buffer.len());
        let read = self.inner.read_at(buffer, offset)?;
        if read < buffer.len() {
            self.gate.throttle.charge(Direction::Read, read as i128 - buffer.len() as i128);
        }
        self.gate.throttle.count(Direction::Read, read);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        self.gate.start(Direction::Write, bytes.len());
        self.inner.write_at(bytes, offset)?;
        self.gate.throttle.count(Direction::Write, bytes.len());
        Ok(())
    }

    fn copy_on_server(&self, source: &dyn DomainFile, range: Range<u64>) -> Result<bool, StorageError> {
        let Some(source) = source.downcast::<Self>() else { return Ok(false) };
        // The reads of the same range have set the speed limit already.
        self.gate.start(Direction::Write, 0);
        self.inner.copy_on_server(&source.inner, range)
    }

    fn clone_from(&self, source: &dyn DomainFile, from: u64, length: u64, to: u64) -> Result<bool, StorageError> {
        let Some(source) = source.downcast::<Self>() else { return Ok(false) };
        // Sharing blocks moves no data, but a pause stops it too.
        self.gate.start(Direction::Write, 0);
        self.inner.clone_from(&source.inner, from, length, to)
    }

    fn entry(&self) -> &str {
        self.inner.entry()
    }

    fn stat(&self) -> Result<EntryStat, StorageError> {
        self.inner.stat()
    }

    fn extend_to(&self, bytes: u64) -> Result<(), StorageError> {
        self.inner.extend_to(bytes)
    }

    fn allocate(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.inner.allocate(range)
    }

    fn punch_hole(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.inner.punch_hole(range)
    }

    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.inner.grow(range)
    }

    fn begin_sync(&self) {
        self.inner.begin_sync();
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.inner.sync()
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        self.inner.next_data(offset)
    }

    fn io_threads(&self) -> usize {
        self.inner.io_threads()
    }

    fn has_holes(&self) -> bool {
        self.inner.has_holes()
    }

    fn trust_block_count(&self) -> Result<(), StorageError> {
        self.inner.trust_block_count()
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

    fn is_flocked(&self) -> bool {
        self.inner.is_flocked()
    }

    fn require_unused(&self, users: ImageUsers) -> Result<(), StorageError> {
        self.inner.require_unused(users)
    }
}
