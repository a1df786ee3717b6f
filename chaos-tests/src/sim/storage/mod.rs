//! The storage that the workers share. It wraps the driver's simulated file system with call latency, injected errors,
//! gates that hang a worker's or a domain's calls, and the journal that `fencing` checks.
//!
//! - `file`: open files
//! - `nfs`, `late_call`, `late_write`: NFS semantics
//! - `killed_copy`: copies that are killed after a checkpoint

pub(crate) mod file;
pub(crate) mod killed_copy;
pub(crate) mod late_call;
pub(crate) mod late_write;
pub(crate) mod nfs;

use super::clients::operator::DOMAINS;
use super::invariants::fencing::Change;
use super::invariants::fencing::Journal;
use super::invariants::fencing::OrderLabel;
use super::plan::Plan;
use super::plan::Planted;
use super::storage::file::WatchedFile;
use super::storage::late_call::LateCall;
use super::storage::late_call::NameCall;
use super::storage::late_write::LateWrite;
use super::storage::nfs::Nfs;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::io::Errno;
use sdm_storage_worker::driver;
use sdm_storage_worker::driver::DomainDriver;
use sdm_storage_worker::driver::Entry;
use sdm_storage_worker::driver::EntryPath;
use sdm_storage_worker::driver::EntryStat;
use sdm_storage_worker::driver::Mount;
use sdm_storage_worker::driver::OpenHow;
use sdm_storage_worker::driver::SimulatedDriver;
use sdm_storage_worker::driver::SimulatedFile;
use sdm_storage_worker::driver::SimulatedStorage;
use sdm_storage_worker::driver::Space;
use sdm_storage_worker::driver::StorageError;
use sdm_storage_worker::driver::StorageErrorKind;
use sdm_storage_worker::driver::Throttled;
use sdm_storage_worker::driver::Waiting;
use sdm_storage_worker::execute;
use sdm_storage_worker::order::CancelFlag;
use sdm_storage_worker::order::Order;
use sdm_storage_worker::order::Outcome;
use sdm_storage_worker::order::Ports;
use sdm_storage_worker::process::OrderRunner;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::watch;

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
    random: Arc<Mutex<StdRng>>,
    gates: Arc<BTreeMap<String, watch::Sender<bool>>>,
    /// The gate of each domain, by path prefix.
    domains: Arc<BTreeMap<&'static str, watch::Sender<bool>>>,
    /// For each failing worker, one call in this many fails with this error.
    failing: Arc<Mutex<BTreeMap<String, (u32, Errno)>>>,
    pub nfs: Option<Nfs>,
}

impl Storage {
    pub fn new(plan: &Plan, now_ns: Arc<AtomicU64>) -> Self {
        let gates = plan.worker_names().into_iter().map(|name| (name, watch::Sender::new(false))).collect();
        let random = StdRng::seed_from_u64(plan.seed ^ 0x5707_a6e5);
        Self {
            files: SimulatedStorage::new(),
            nfs: plan.nfs.then(|| Nfs::new(plan.seed, now_ns.clone())),
            journal: Journal::new(now_ns),
            call_time: plan.call_time,
            loses_renames: plan.planted == Some(Planted::LostRename),
            random: Arc::new(Mutex::new(random)),
            gates: Arc::new(gates),
            domains: Arc::new(DOMAINS.into_iter().map(|(_, path)| (path, watch::Sender::new(false))).collect()),
            failing: Arc::default(),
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

    /// Makes the NFS server stop or resume responding to a worker, or for a domain path. Writes made in between are
    /// sent later.
    pub fn hang(&self, of: &str, hangs: bool) {
        if let Some(nfs) = &self.nfs {
            nfs.silence(of, hangs);
        }
    }

    /// Whether this worker's calls under this path are held.
    fn holds(&self, worker: &str, path: &str) -> bool {
        let of_domain = self.domains.iter().filter(|(root, _)| path.starts_with(**root)).map(|(_, gate)| gate);
        self.gates.get(worker).into_iter().chain(of_domain).any(|gate| *gate.borrow())
    }

    /// Executes the late writes and calls that the storage now accepts.
    fn deliver(&self) {
        let Some(nfs) = &self.nfs else { return };
        for write in nfs.writes_arriving() {
            let at = write.at.clone();
            match write.arrive(&self.journal) {
                Ok(true) => nfs.wrote_late(),
                Ok(false) => {}
                Err(_) => nfs.lost_write(at),
            }
        }
        for call in nfs.arriving(|worker, call| !self.holds(worker, &call.at)) {
            let (change, label) = (call.change.clone(), call.label.clone());
            if call.arrive(&self.journal) {
                nfs.arrived();
                // Linux revalidates a directory after a rename whose caller stopped waiting
                // (`nfs_async_rename_release`).
                if let Change::Rename(_, name) = &change {
                    nfs.invalidate_missing(&label.worker, name);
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

/// Runs the orders of one worker on the shared storage.
#[derive(Clone, Debug)]
pub struct Runner {
    storage: Storage,
    worker: String,
}

impl OrderRunner for Runner {
    fn run(&self, order: Order, ports: Ports) -> BoxFuture<'static, Outcome> {
        self.run_until(order, ports, None)
    }
}

impl Runner {
    /// Runs an order. With `dead`, its process will be killed: once the flag is set no call reaches the storage, and
    /// unsynced writes never do.
    pub fn run_until(&self, order: Order, ports: Ports, dead: Option<CancelFlag>) -> BoxFuture<'static, Outcome> {
        let label = Arc::new(OrderLabel::of(&self.worker, &order));
        self.storage.journal.begins(&label);
        if matches!(&order, Order::BuildChain(order) if order.repair.is_some()) {
            self.storage.journal.count_repair();
        }
        if matches!(order, Order::SendPlacement(_)) {
            self.storage.journal.sends();
        }
        let storage = WatchedStorage { storage: self.storage.clone(), label, dead };
        let storage = Throttled::new(storage, &ports, Waiting::BeforeNames);
        async move { execute::run_on(&storage, order, ports).await }.boxed()
    }
}

/// The storage as one order sees it.
#[derive(Clone, Debug)]
pub(super) struct WatchedStorage {
    storage: Storage,
    label: Arc<OrderLabel>,
    pub dead: Option<CancelFlag>,
}

impl WatchedStorage {
    /// Applies latency, gates and injected errors to a call on this path.
    async fn pass(&self, operation: &'static str, path: &str) -> Result<(), StorageError> {
        let time = self.storage.draw();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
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

    /// Whether the NFS server currently ignores calls on this path.
    pub(super) fn is_silent(&self, path: &str) -> bool {
        self.storage.nfs.as_ref().is_some_and(|nfs| nfs.is_silent(&self.label.worker, path))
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

    pub(super) fn may_fail(&self, operation: &'static str, path: &str) -> Result<(), StorageError> {
        if self.dead.as_ref().is_some_and(CancelFlag::is_set) {
            return Err(StorageError::new(operation, path, Errno::IO.into()));
        }
        match self.storage.failure(&self.label.worker, operation) {
            Some(errno) => Err(StorageError::new(operation, path, errno.into())),
            None => Ok(()),
        }
    }

    pub(super) fn note(&self, change: Change) {
        self.storage.journal.note(&self.label, change);
    }
}

/// A call in flight. If its caller dies before the response, the storage still executes it.
struct Sent<'s> {
    storage: &'s Storage,
    worker: &'s str,
    call: Option<LateCall>,
}

impl Sent<'_> {
    fn answered(mut self) {
        self.call = None;
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        if let (Some(nfs), Some(call)) = (&self.storage.nfs, self.call.take()) {
            nfs.keep(self.worker, call);
            self.storage.deliver();
        }
    }
}

impl driver::Storage for WatchedStorage {
    type Driver = WatchedDriver;

    async fn open_root(&self, path: &Path) -> Result<WatchedDriver, StorageError> {
        self.pass("open", &path.to_string_lossy()).await?;
        let inner = driver::Storage::open_root(&self.storage.files, path).await?;
        let root = path.to_string_lossy().trim_end_matches('/').to_owned();
        Ok(WatchedDriver { inner, storage: self.clone(), root })
    }
}

#[derive(Debug)]
pub(super) struct WatchedDriver {
    inner: SimulatedDriver,
    storage: WatchedStorage,
    root: String,
}

impl WatchedDriver {
    fn name(&self, path: &EntryPath) -> String {
        if path.as_str().is_empty() { self.root.clone() } else { format!("{}/{path}", self.root) }
    }

    /// Invalidates this host's negative cache entries for the name.
    fn invalidate_missing(&self, name: &str) {
        if let Some(nfs) = &self.storage.storage.nfs {
            nfs.invalidate_missing(&self.storage.label.worker, name);
        }
    }

    async fn change(&self, call: NameCall) -> Result<(), StorageError> {
        let (at, change) = (self.name(call.path()), call.change(|path| self.name(path)));
        let (storage, worker) = (&self.storage.storage, self.storage.label.worker.as_str());
        let late = LateCall {
            driver: self.inner.clone(),
            call: call.clone(),
            at: at.clone(),
            change: change.clone(),
            label: self.storage.label.clone(),
        };
        let sent = Sent { storage, worker, call: Some(late) };
        while storage.nfs.as_ref().is_some_and(|nfs| nfs.keeps_waiting(worker)) {
            tokio::time::sleep(UNANSWERED).await;
        }
        let passed = self.storage.pass(call.word(), &at).await;
        sent.answered();
        passed?;
        if matches!(call, NameCall::Rename(..)) && storage.loses_this_rename() {
            return Ok(());
        }
        let believes = |nfs: &Nfs| !matches!(call, NameCall::MakeDir(..)) && nfs.is_cached_missing(worker, &at);
        if storage.nfs.as_ref().is_some_and(believes) {
            return Err(StorageError::new(call.word(), at, Errno::NOENT.into()));
        }
        let done = call.execute(&self.inner).await;
        let is_there = done.as_ref().map_or_else(|error| error.is(StorageErrorKind::AlreadyExists), |()| true);
        if let Change::Create(name) | Change::Link(name) | Change::Rename(_, name) = &change
            && is_there
        {
            self.invalidate_missing(name);
        }
        done?;
        self.storage.note(change);
        match storage.nfs.as_ref().and_then(|nfs| nfs.retransmission_error(&call)) {
            Some(errno) => Err(StorageError::new(call.word(), at, errno.into())),
            None => Ok(()),
        }
    }

    /// Looks up a name. If the host has cached it as missing, the real driver forces a revalidation, so this does too.
    async fn look<T>(
        &self,
        path: &EntryPath,
        found: impl Future<Output = Result<T, StorageError>>,
    ) -> Result<T, StorageError> {
        let found = found.await;
        let (name, worker) = (self.name(path), self.storage.label.worker.as_str());
        let Some(nfs) = &self.storage.storage.nfs else { return found };
        if nfs.is_cached_missing(worker, &name) {
            if found.is_ok() {
                nfs.count_stale_entry();
            }
            nfs.revalidate(worker, &name);
        }
        if found.as_ref().is_err_and(|error| error.is(StorageErrorKind::NotFound)) {
            nfs.cache_missing(worker, &name);
        }
        found
    }
}

impl DomainDriver for WatchedDriver {
    type File = WatchedFile;

    async fn open(&self, path: &EntryPath, how: OpenHow) -> Result<WatchedFile, StorageError> {
        self.storage.pass("open", &self.name(path)).await?;
        let name = self.name(path);
        let inner = match how.access {
            driver::Access::Create { .. } => {
                self.storage.may_fail("create", &name)?;
                let made = self.inner.open(path, how).await?;
                self.storage.note(Change::Create(name.clone()));
                self.invalidate_missing(&name);
                made
            }
            _ => self.look(path, self.inner.open(path, how)).await?,
        };
        Ok(WatchedFile { inner, storage: self.storage.clone(), name, unsent: Mutex::default() })
    }

    async fn beneath(&self, path: &EntryPath) -> Result<Self, StorageError> {
        self.storage.pass("open", &self.name(path)).await?;
        let inner = self.look(path, self.inner.beneath(path)).await?;
        Ok(Self { inner, storage: self.storage.clone(), root: self.name(path) })
    }

    async fn create_directory(&self, path: &EntryPath, mode: u32) -> Result<(), StorageError> {
        self.change(NameCall::MakeDir(path.clone(), mode)).await
    }

    async fn rename(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::Rename(from.clone(), to.clone())).await
    }

    async fn link(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::Link(from.clone(), to.clone())).await
    }

    async fn unlink(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::Unlink(path.clone())).await
    }

    async fn remove_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::RemoveDir(path.clone())).await
    }

    async fn list(&self, path: &EntryPath) -> Result<Vec<Entry>, StorageError> {
        self.storage.pass("list", &self.name(path)).await?;
        self.invalidate_missing(&self.name(path));
        self.inner.list(path).await
    }

    async fn stat(&self, path: &EntryPath) -> Result<Option<EntryStat>, StorageError> {
        self.storage.pass("stat", &self.name(path)).await?;
        let missing = || StorageError::new("stat", self.name(path), Errno::NOENT.into());
        let stat = async { self.inner.stat(path).await?.ok_or_else(missing) };
        match self.look(path, stat).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.is(StorageErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn sync_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.storage.pass("fsync", &self.name(path)).await?;
        self.inner.sync_directory(path).await
    }

    async fn space(&self) -> Result<Space, StorageError> {
        self.storage.pass("statvfs", &self.root).await?;
        self.inner.space().await
    }

    async fn is_mounted(&self) -> Result<bool, StorageError> {
        self.inner.is_mounted().await
    }

    async fn mount(&self) -> Result<Mount, StorageError> {
        self.inner.mount().await
    }

    fn io_threads(&self) -> usize {
        1
    }
}
