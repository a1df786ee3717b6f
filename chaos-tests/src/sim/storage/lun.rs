//! A LUN as one order sees it. Each call can take time, hang or fail, and a write whose caller has stopped waiting
//! still arrives: at the latest before the next successful call of its host on that LUN, unless the host loses power.

use super::UNANSWERED;
use super::WatchedStorage;
use super::order_thread::block_on;
use super::reservations::Reservations;
use crate::sim::invariants::fencing::OrderLabel;
use rustix::io::Errno;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunProperties;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_proto::order::ChangeKeys;
use sdm_storage_worker::domain::block::checksummed;
use sdm_test_worker::DISCARDED;
use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use uuid::Uuid;

/// How long multipath queues a call without a path, if it gives up at all.
const NO_PATH_TIMEOUT: Duration = Duration::from_secs(6);

/// While the nemesis allows it, one write in this many stalls: of work in place, of a collection, and of other work.
const IN_PLACE_WRITES_PER_STALL: u32 = 12;
const COLLECTION_WRITES_PER_STALL: u32 = 40;
const WRITES_PER_STALL: u32 = 150;

/// Arrays are slow to discard.
const DISCARDS_PER_STALL: u32 = 8;

/// One call in this many takes time. Each of those costs two switches between threads.
const CALLS_PER_DELAY: u32 = 4;

/// A late write arrives by itself at one in this many steps of the simulation.
const STEPS_PER_ARRIVAL: u32 = 200;

#[derive(Debug)]
struct Write {
    lun: Arc<dyn Lun>,
    range: Range<u64>,
    /// `None` for zeros.
    bytes: Option<Vec<u8>>,
    by: Arc<OrderLabel>,
    /// That of its host when it was sent.
    access: Option<u64>,
}

/// A write that has taken effect.
#[derive(Debug)]
pub struct ArrivedWrite {
    pub lun: String,
    pub range: Range<u64>,
    pub by: Arc<OrderLabel>,
    /// The placement that the write names, if it is a switch mark.
    pub switched: Option<Uuid>,
    /// Its caller had stopped waiting.
    pub is_late: bool,
}

#[derive(Debug, Default)]
struct Writes {
    late: Vec<Write>,
    arrived: Vec<ArrivedWrite>,
    reservations: Reservations,
    conflicts: u64,
}

/// The writes to all LUNs. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct LunWrites(Arc<Mutex<Writes>>);

impl LunWrites {
    fn writes(&self) -> MutexGuard<'_, Writes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn execute(&self, Write { lun, range, bytes, by, access }: Write, is_late: bool) -> Result<(), StorageError> {
        if access.is_none() || access != self.access(&by.worker, lun.path()) {
            self.writes().conflicts += 1;
            return Err(StorageError::new("write", lun.path(), Errno::BADE.into()));
        }
        let mark = bytes.as_ref().and_then(|bytes| checksummed::decode::<(Uuid, bool)>(b"SDM_SWCH", bytes).valid());
        let switched = mark.map(|(placement, _)| placement);
        match bytes {
            Some(bytes) => lun.write_at(&bytes, range.start)?,
            None => lun.zero(range.clone())?,
        }
        self.writes().arrived.push(ArrivedWrite { lun: lun.path().to_owned(), range, by, switched, is_late });
        Ok(())
    }

    /// Executes a write of QEMU, which has no thread to wait on.
    pub fn write_now(
        &self,
        lun: Arc<dyn Lun>,
        bytes: Vec<u8>,
        offset: u64,
        by: &Arc<OrderLabel>,
    ) -> Result<(), StorageError> {
        let range = offset..offset + bytes.len() as u64;
        let access = self.access(&by.worker, lun.path());
        self.execute(Write { lun, range, bytes: Some(bytes), by: by.clone(), access }, false)
    }

    pub(super) fn access(&self, worker: &str, lun: &str) -> Option<u64> {
        self.writes().reservations.access(worker, lun)
    }

    pub(super) fn change_keys(&self, worker: &str, order: &ChangeKeys) -> bool {
        self.writes().reservations.change(worker, order)
    }

    pub fn counts(&self) -> [(&'static str, u64); 2] {
        let writes = self.writes();
        [("keys-revoked", writes.reservations.revocations()), ("writes-stopped-by-reservation", writes.conflicts)]
    }

    /// Executes the late writes for whose order and LUN `arrives` is true.
    fn deliver(&self, arrives: impl Fn(&Arc<OrderLabel>, &str) -> bool) {
        // `arrives` must not lock the writes.
        let due: Vec<_> = self.writes().late.extract_if(.., |write| arrives(&write.by, write.lun.path())).collect();
        for write in due {
            // Nobody waits for the result.
            _ = self.execute(write, true);
        }
    }

    /// Executes some of the late writes that `may_arrive`.
    pub(super) fn deliver_some(&self, may_arrive: impl Fn(&Arc<OrderLabel>, &str) -> bool) {
        self.deliver(|by, lun| may_arrive(by, lun) && rand::random_ratio(1, STEPS_PER_ARRIVAL));
    }

    /// Whether a late write is on its way for whose order and LUN `matches` is true.
    pub(super) fn has_late(&self, matches: impl Fn(&OrderLabel, &str) -> bool) -> bool {
        self.writes().late.iter().any(|write| matches(&write.by, write.lun.path()))
    }

    pub(super) fn forget_host(&self, worker: &str) {
        self.writes().late.retain(|write| write.by.worker != worker);
    }

    /// The writes that took effect since the last call.
    pub fn take_arrived(&self) -> Vec<ArrivedWrite> {
        std::mem::take(&mut self.writes().arrived)
    }
}

/// A write in flight. It becomes a late write if it is dropped.
struct Sent<'w> {
    writes: &'w LunWrites,
    write: Option<Write>,
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        self.writes.writes().late.extend(self.write.take());
    }
}

pub(super) struct WatchedLun {
    pub inner: Arc<dyn Lun>,
    pub storage: WatchedStorage,
}

impl WatchedLun {
    /// Blocks until the LUN answers a call.
    fn pass(&self, operation: &'static str) -> Result<(), StorageError> {
        let (WatchedStorage { storage, label, .. }, path) = (&self.storage, self.path());
        let is_own = |by: &OrderLabel, lun: &str| by.worker == label.worker && lun == path;
        let answered = async {
            if rand::random_ratio(1, CALLS_PER_DELAY) {
                self.storage.pause().await;
            }
            loop {
                if !storage.stalls.holds(label) && storage.accepts(&label.worker, path) {
                    storage.lun_writes.deliver(|by, lun| is_own(by, lun) && !storage.stalls.holds(by));
                    if !storage.lun_writes.has_late(is_own) {
                        return self.storage.may_fail(operation, path);
                    }
                }
                tokio::time::sleep(UNANSWERED).await;
            }
        };
        let given_up = async {
            loop {
                tokio::time::sleep(NO_PATH_TIMEOUT).await;
                if !storage.responds(&label.worker, path) && rand::random() {
                    return Err(StorageError::new(operation, path, Errno::IO.into()));
                }
            }
        };
        block_on(async {
            tokio::select! {
                biased;
                result = answered => result,
                result = given_up => result,
            }
        })
    }

    fn write(&self, range: Range<u64>, bytes: Option<&[u8]>) -> Result<(), StorageError> {
        let (WatchedStorage { storage, label, throttle, cancel, .. }, path) = (&self.storage, self.path());
        while let Some(wait) = throttle.unsettled().filter(|_| !cancel.is_set()) {
            block_on(tokio::time::sleep(wait));
        }
        // A killed process sends nothing.
        self.storage.require_alive("write", path)?;
        let writes_per_stall = match (label.is_in_place(), label.is_deletion()) {
            (true, _) => IN_PLACE_WRITES_PER_STALL,
            (_, true) => COLLECTION_WRITES_PER_STALL,
            _ => WRITES_PER_STALL,
        };
        if rand::random_ratio(1, writes_per_stall) {
            storage.stalls.begin_on_lun(path, label);
        }
        let access = storage.lun_writes.access(&label.worker, path);
        let write =
            Write { lun: self.inner.clone(), range, bytes: bytes.map(<[u8]>::to_vec), by: label.clone(), access };
        let mut sent = Sent { writes: &storage.lun_writes, write: Some(write) };
        let passed = self.pass("write");
        // Any other error leaves open whether the write arrives.
        if passed.as_ref().is_err_and(|error| error.is(StorageErrorKind::NoSpace)) {
            sent.write = None;
        }
        passed?;
        sent.write.take().map_or(Ok(()), |write| storage.lun_writes.execute(write, false))
    }
}

impl Lun for WatchedLun {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.pass("read")?;
        self.inner.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        self.write(offset..offset + bytes.len() as u64, Some(bytes))
    }

    fn zero(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.write(range, None)
    }

    fn discard(&self, range: Range<u64>) -> Result<bool, StorageError> {
        if rand::random_ratio(1, DISCARDS_PER_STALL) {
            self.storage.storage.stalls.begin_on_lun(self.path(), &self.storage.label);
        }
        self.write_at(&vec![DISCARDED; (range.end - range.start) as usize], range.start)?;
        Ok(true)
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.pass("fsync")?;
        if self.storage.storage.lun_writes.access(&self.storage.label.worker, self.path()).is_none() {
            return Err(StorageError::new("fsync", self.path(), Errno::BADE.into()));
        }
        self.inner.flush()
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
        1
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
}
