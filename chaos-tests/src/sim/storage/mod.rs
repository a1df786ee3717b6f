//! The storage that the workers share. It wraps the driver's simulated file system with call latency, injected errors,
//! gates that hang a worker's or a domain's calls, and the journal that `fencing` checks.
//!
//! - `directory`, `file`: the driver and its open files
//! - `lun`, `order_thread`: LUNs, and orders that wait inside their calls
//! - `reservations`: the keys that let hosts write to LUNs
//! - `nfs`, `late_call`, `late_write`, `lookup_cache`: NFS semantics
//! - `open_images`: the volumes that QEMU has open, with its image locks
//! - `stall`: in-place work that stalls between two writes
//! - `killed_copy`: copies that are killed after a checkpoint

pub(crate) mod directory;
pub(crate) mod file;
pub(crate) mod killed_copy;
pub(crate) mod late_call;
pub(crate) mod late_write;
pub(crate) mod lookup_cache;
pub(crate) mod lun;
pub(crate) mod nfs;
pub(crate) mod open_images;
pub(crate) mod order_thread;
pub(crate) mod reservations;
pub(crate) mod stall;

use super::invariants::fencing::Change;
use super::invariants::fencing::Journal;
use super::invariants::fencing::OrderLabel;
use super::plan::Plan;
use super::plan::Planted;
use super::storage::late_write::LateWrite;
use super::storage::lun::LunWrites;
use super::storage::nfs::Nfs;
use super::storage::open_images::OpenImages;
use super::storage::stall::Stalls;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::io::Errno;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::Throttled;
use sdm_host_io::driver::Waiting;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Done;
use sdm_host_io::order::Failure;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::Throttle;
use sdm_proto::order::ChangeKeys;
use sdm_storage_worker::execute;
use sdm_storage_worker::process::OrderRunner;
use sdm_test_worker::HostConditions;
use sdm_test_worker::SimulatedFile;
use sdm_test_worker::SimulatedStorage;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::watch;
use uuid::Uuid;

/// The poll interval of a call that gets no response.
const UNANSWERED: Duration = Duration::from_millis(50);

/// The `lost-rename` bug drops one rename in this many.
const RENAMES_PER_LOST: u32 = 40;

/// Calls that never fail with ENOSPC. Creating a file counts as `create`, not `open`.
const TAKE_NO_SPACE: [&str; 5] = ["open", "read", "list", "stat", "statvfs"];

#[derive(Clone, Debug)]
pub struct Storage {
    /// The file system without gates or journal, for guests and checks.
    pub files: SimulatedStorage,
    pub journal: Journal,
    call_time: Duration,
    loses_renames: bool,
    has_luns: bool,
    random: Arc<Mutex<StdRng>>,
    gates: Arc<BTreeMap<String, watch::Sender<bool>>>,
    /// The gate of each domain, by path prefix.
    domains: Arc<BTreeMap<&'static str, watch::Sender<bool>>>,
    /// For each failing worker, one call in this many fails with this error.
    failing: Arc<Mutex<BTreeMap<String, (u32, Errno)>>>,
    /// The workers and domain paths for which the storage does not respond.
    hung: Arc<Mutex<BTreeSet<String>>>,
    pub nfs: Option<Nfs>,
    pub stalls: Stalls,
    pub lun_writes: LunWrites,
    pub open_images: OpenImages,
}

impl Storage {
    pub fn new(plan: &Plan, now_ns: Arc<AtomicU64>) -> Self {
        let gates = plan.worker_names().into_iter().map(|name| (name, watch::Sender::new(false))).collect();
        let random = StdRng::seed_from_u64(plan.seed ^ 0x5707_a6e5);
        Self {
            files: SimulatedStorage::new(),
            nfs: plan.nfs.map(|version| Nfs::new(version, plan.seed, now_ns.clone())),
            journal: Journal::new(now_ns),
            call_time: plan.call_time,
            has_luns: plan.has_luns(),
            loses_renames: plan.planted == Some(Planted::LostRename),
            random: Arc::new(Mutex::new(random)),
            gates: Arc::new(gates),
            domains: Arc::new(plan.domains().into_iter().map(|(_, path)| (path, watch::Sender::new(false))).collect()),
            failing: Arc::default(),
            hung: Arc::default(),
            stalls: Stalls::default(),
            lun_writes: LunWrites::default(),
            open_images: OpenImages::default(),
        }
    }

    /// Holds or releases this worker's calls.
    pub fn hold(&self, worker: &str, held: bool) {
        if let Some(gate) = self.gates.get(worker) {
            gate.send_replace(held);
        }
        self.deliver();
    }

    /// Holds or releases all calls in the domain under this path.
    pub fn hold_domain(&self, path: &str, held: bool) {
        if let Some(gate) = self.domains.get(path) {
            gate.send_replace(held);
        }
        self.deliver();
    }

    /// Makes the storage stop or resume responding to a worker's host, or for a domain path. Lease renewals fail in
    /// between, and NFS writes are sent later.
    pub fn hang(&self, of: &str, hangs: bool) {
        let mut hung = self.hung.lock().unwrap_or_else(PoisonError::into_inner);
        if hangs {
            hung.insert(of.to_owned());
        } else {
            hung.remove(of);
        }
    }

    /// Whether the storage responds to this worker's host under this path.
    fn responds(&self, worker: &str, path: &str) -> bool {
        let hung = self.hung.lock().unwrap_or_else(PoisonError::into_inner);
        !hung.iter().any(|of| of == worker || path.starts_with(of.as_str()))
            && !self.nfs.as_ref().is_some_and(|nfs| nfs.has_outage(worker))
    }

    /// Whether this worker's calls under this path are neither held nor unanswered.
    fn accepts(&self, worker: &str, path: &str) -> bool {
        self.responds(worker, path) && !self.holds(worker, path)
    }

    /// Whether none of this worker's calls is held or unanswered.
    pub fn serves(&self, worker: &str) -> bool {
        self.domains.keys().all(|path| self.accepts(worker, path))
    }

    /// Drops the calls and writes of a host that lost power.
    pub fn forget_host(&self, worker: &str) {
        self.stalls.forget_host(worker);
        self.lun_writes.forget_host(worker);
        if let Some(nfs) = &self.nfs {
            nfs.forget_host(worker);
        }
    }

    /// Whether this worker's calls under this path are held.
    fn holds(&self, worker: &str, path: &str) -> bool {
        let of_domain = self.domains.iter().filter(|(root, _)| path.starts_with(**root)).map(|(_, gate)| gate);
        self.gates.get(worker).into_iter().chain(of_domain).any(|gate| *gate.borrow())
    }

    /// Executes the late writes and calls that the storage now accepts.
    pub fn deliver(&self) {
        let accepts = |worker: &str, path: &str| self.accepts(worker, path);
        self.stalls.deliver(&self.journal, accepts);
        self.lun_writes.deliver_some(|by, lun| accepts(&by.worker, lun) && !self.stalls.holds(by));
        let Some(nfs) = &self.nfs else { return };
        for write in nfs.writes_arriving(|worker, path| self.responds(worker, path)) {
            let at = write.at.clone();
            match write.arrive(&self.journal) {
                Ok(true) => nfs.count("nfs-late-writes"),
                Ok(false) => {}
                Err(_) => nfs.lost_write(at),
            }
        }
        for call in nfs.arriving(|worker, call| accepts(worker, &call.at)) {
            let (change, label) = (call.change.clone(), call.label.clone());
            if call.arrive(&self.journal) {
                nfs.count("nfs-late-calls");
                // Linux revalidates a directory after a rename whose caller stopped waiting
                // (`nfs_async_rename_release`).
                if let Change::Rename(from, name) = &change {
                    nfs.invalidate_missing(&label.worker, name);
                    nfs.lookups.forget(&label.worker, from);
                }
            }
        }
    }

    /// Makes one in this many of a worker's calls fail with this error, or stops that with `None`.
    pub fn fail(&self, worker: &str, how: Option<(u32, Errno)>) {
        let mut failing = self.failing.lock().unwrap_or_else(PoisonError::into_inner);
        match how {
            Some(how) => failing.insert(worker.to_owned(), how),
            None => failing.remove(worker),
        };
    }

    fn failure(&self, worker: &str, operation: &str) -> Option<Errno> {
        let how = self.failing.lock().unwrap_or_else(PoisonError::into_inner).get(worker).copied();
        let (of, errno) = how?;
        let strikes = self.random.lock().unwrap_or_else(PoisonError::into_inner).random_range(0..of) == 0;
        let can_fail_so = errno != Errno::NOSPC || !TAKE_NO_SPACE.contains(&operation);
        (strikes && can_fail_so).then_some(errno)
    }

    pub fn runner(&self, worker: &str) -> Runner {
        Runner { storage: self.clone(), worker: worker.to_owned() }
    }

    fn loses_this_rename(&self) -> bool {
        self.loses_renames
            && self.random.lock().unwrap_or_else(PoisonError::into_inner).random_range(0..RENAMES_PER_LOST) == 0
    }

    fn draw(&self) -> Duration {
        let longest = u64::try_from(self.call_time.as_millis()).unwrap_or(0);
        if longest == 0 {
            return Duration::ZERO;
        }
        let mut random = self.random.lock().unwrap_or_else(PoisonError::into_inner);
        // Most calls are answered from a cache.
        let share = if random.random_range(0..8) == 0 { longest } else { longest.div_ceil(8) };
        Duration::from_millis(random.random_range(0..=share))
    }
}

impl HostConditions for Storage {
    fn reaches(&self, host: &str, path: &Path) -> bool {
        let path = path.to_string_lossy();
        self.responds(host, &path) && self.lun_writes.access(host, &path).is_some()
    }

    fn is_writing(&self, host: &str, volume: Uuid) -> bool {
        let volume = volume.to_string();
        self.stalls.is_writing(host, &volume)
            || self.lun_writes.has_late(|by, _| by.worker == host && by.changes_volume(&volume))
            || self.nfs.as_ref().is_some_and(|nfs| nfs.is_writing(host, &volume))
    }
}

/// Runs the orders of one worker on the shared storage.
#[derive(Clone, Debug)]
pub struct Runner {
    storage: Storage,
    worker: String,
}

impl OrderRunner for Runner {
    fn run(&self, order: Order, context: OrderContext) -> BoxFuture<'static, Outcome> {
        self.run_until(order, context, None)
    }
}

impl Runner {
    /// Runs an order. With `dead`, its process will be killed: once the flag is set no call reaches the storage, and
    /// unsynced writes never do.
    pub fn run_until(
        &self,
        order: Order,
        context: OrderContext,
        dead: Option<CancelFlag>,
    ) -> BoxFuture<'static, Outcome> {
        let label = Arc::new(OrderLabel::of(&self.worker, &order));
        self.storage.journal.begins(&label);
        if matches!(&order, Order::BuildChain(order) if order.repair.is_some()) {
            self.storage.journal.count_repair();
        }
        if matches!(order, Order::SendPlacement(_)) {
            self.storage.journal.sends();
        }
        let (throttle, cancel) = (context.throttle.clone(), context.cancel.clone());
        let watched =
            WatchedStorage { storage: self.storage.clone(), label, dead, failed: CancelFlag::new(), throttle, cancel };
        if let Order::ChangeKeys(order) = order {
            return async move { watched.change_keys(&order).await }.boxed();
        }
        let storage = Throttled::new(watched.clone(), &context, Waiting::BeforeNames);
        // Any live order may finish an interrupted switch of another disk.
        let recovers = self.storage.has_luns && matches!(order, Order::Live(_));
        let uses_luns = recovers || order.domains().iter().any(|root| root.location.is_block());
        let running = async move {
            let outcome = execute::run_on(&storage, order, context).await;
            if matches!(outcome, Outcome::Done(Done::Merged(_))) {
                watched.storage.journal.note_merged(&watched.label);
            }
            match watched.catch_up("write", "a volume").await {
                Ok(()) => outcome,
                Err(error) => Outcome::Failed(Failure { message: error.to_string(), hint: String::new() }),
            }
        };
        if !uses_luns {
            return running.boxed();
        }
        // The panic hook reports a panic.
        order_thread::run(running).map(|outcome| outcome.unwrap_or(Outcome::Stopped)).boxed()
    }
}

/// The storage as one order sees it.
#[derive(Clone, Debug)]
pub(super) struct WatchedStorage {
    storage: Storage,
    label: Arc<OrderLabel>,
    pub dead: Option<CancelFlag>,
    /// Set if a call failed that the order had made ahead of a stall.
    failed: CancelFlag,
    throttle: Throttle,
    cancel: CancelFlag,
}

impl WatchedStorage {
    /// Waits until the calls that the order made ahead of a stall have taken effect.
    async fn catch_up(&self, operation: &'static str, path: &str) -> Result<(), StorageError> {
        while self.storage.stalls.holds(&self.label) {
            tokio::time::sleep(UNANSWERED).await;
        }
        if self.failed.is_set() { Err(StorageError::new(operation, path, Errno::IO.into())) } else { Ok(()) }
    }

    /// Waits for a stalled write of this host to the volume, as the order's first sync would.
    async fn await_own_writes(&self, path: &str) {
        while self.storage.stalls.is_writing(&self.label.worker, path.rsplit('/').next().unwrap_or(path)) {
            tokio::time::sleep(UNANSWERED).await;
        }
    }

    /// Waits for the latency of a call.
    async fn pause(&self) {
        let time = self.storage.draw();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }

    /// Applies latency, gates and injected errors to a call on this path.
    async fn pass(&self, operation: &'static str, path: &str) -> Result<(), StorageError> {
        self.catch_up(operation, path).await?;
        self.pause().await;
        if let Some(gate) = self.storage.gates.get(&self.label.worker) {
            // The sender lives as long as the storage.
            let _ = gate.subscribe().wait_for(|held| !held).await;
        }
        let domain = self.storage.domains.iter().find(|(root, _)| path.starts_with(*root));
        if let Some((_, gate)) = domain {
            let _ = gate.subscribe().wait_for(|held| !held).await;
        }
        while self.is_silent(path) {
            tokio::time::sleep(UNANSWERED).await;
        }
        self.storage.deliver();
        self.may_fail(operation, path)
    }

    /// Does the mapper's part of the order. A call can fail before or after it takes effect.
    async fn change_keys(&self, order: &ChangeKeys) -> Outcome {
        let (worker, path) = (&self.label.worker, &*order.domain.path().to_string_lossy());
        let changed = async {
            self.pass("ioctl", path).await?;
            while !self.storage.responds(worker, path) {
                tokio::time::sleep(UNANSWERED).await;
            }
            let is_done = self.storage.lun_writes.change_keys(worker, order);
            self.pass("ioctl", path).await.map(|()| is_done)
        };
        match changed.await {
            Ok(true) => Outcome::Done(Done::DomainChanged),
            Ok(false) => Outcome::Failed(Failure { message: "a reservation conflict".to_owned(), hint: String::new() }),
            Err(error) => Outcome::Failed(Failure { message: error.to_string(), hint: String::new() }),
        }
    }

    /// Whether the NFS server currently ignores calls on this path.
    pub(super) fn is_silent(&self, path: &str) -> bool {
        self.storage.nfs.is_some() && !self.storage.responds(&self.label.worker, path)
    }

    /// Like `is_silent`, for a write, which may itself trigger an outage.
    pub(super) fn is_silent_from_now(&self, path: &str) -> bool {
        if let Some(nfs) = &self.storage.nfs {
            nfs.maybe_start_outage(&self.label.worker);
        }
        self.is_silent(path)
    }

    /// Whether a write to this file was lost since its last sync.
    pub(super) fn takes_loss(&self, path: &str) -> bool {
        self.storage.nfs.as_ref().is_some_and(|nfs| nfs.take_lost_write(path))
    }

    /// Caches a write until the server responds again.
    pub(super) fn write_later(&self, file: &SimulatedFile, path: &str, bytes: &[u8], offset: u64) {
        if let Some(nfs) = &self.storage.nfs {
            nfs.keep_write(&self.label.worker, LateWrite::new(file, path, bytes, offset, &self.label));
        }
    }

    fn require_alive(&self, operation: &'static str, path: &str) -> Result<(), StorageError> {
        let is_dead = self.dead.as_ref().is_some_and(CancelFlag::is_set);
        if is_dead { Err(StorageError::new(operation, path, Errno::IO.into())) } else { Ok(()) }
    }

    pub(super) fn may_fail(&self, operation: &'static str, path: &str) -> Result<(), StorageError> {
        self.require_alive(operation, path)?;
        match self.storage.failure(&self.label.worker, operation) {
            Some(errno) => Err(StorageError::new(operation, path, errno.into())),
            None => Ok(()),
        }
    }

    pub(super) fn note(&self, change: Change) {
        if let (Some(nfs), Change::Write(path)) = (&self.storage.nfs, &change) {
            nfs.lookups.forget(&self.label.worker, path);
        }
        self.storage.journal.note(&self.label, change);
    }
}
