//! Simulated I/O processes, which run the real child loop as tokio tasks. A test can hang a domain's storage, and
//! freeze processes so that a kill does not end them, like a call stuck in the kernel.

use crate::SimulatedRunDir;
use futures_util::future::BoxFuture;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::Sanlock;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::runs::RunDir;
use sdm_storage_worker::data_dir::ChildrenLock;
use sdm_storage_worker::process::Child;
use sdm_storage_worker::process::Exit;
use sdm_storage_worker::process::IoProcesses;
use sdm_storage_worker::process::OrderRunner;
use sdm_storage_worker::process::Threads;
use sdm_storage_worker::process::serve;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

/// Bytes in flight on one direction of a stream, about a socket's buffer.
const PIPE_BYTES: usize = 256 << 10;

/// The faults that a test injects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Faults {
    hung: BTreeSet<Uuid>,
    frozen: bool,
}

/// Starts children as tasks.
#[derive(Clone)]
pub struct InProcess {
    runner: Arc<dyn OrderRunner>,
    lease_daemon: Arc<dyn LeaseDaemon>,
    hypervisor: Option<Arc<dyn Hypervisor>>,
    run_dir: SimulatedRunDir,
    faults: watch::Sender<Faults>,
    living: watch::Sender<usize>,
    dying: watch::Sender<usize>,
    kills: Arc<Mutex<Vec<CancellationToken>>>,
}

impl std::fmt::Debug for InProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InProcess").field("living", &*self.living.borrow()).finish_non_exhaustive()
    }
}

impl Default for InProcess {
    fn default() -> Self {
        Self::new(Arc::new(Threads::default()))
    }
}

impl InProcess {
    #[must_use]
    pub fn new(runner: Arc<dyn OrderRunner>) -> Self {
        Self {
            runner,
            lease_daemon: Arc::new(Sanlock::default()),
            hypervisor: None,
            run_dir: SimulatedRunDir::default(),
            faults: watch::Sender::new(Faults::default()),
            living: watch::Sender::new(0),
            dying: watch::Sender::new(0),
            kills: Arc::default(),
        }
    }

    /// Replaces the lease daemon, which the supervisor and the processes share.
    #[must_use]
    pub fn with_lease_daemon(mut self, daemon: Arc<dyn LeaseDaemon>) -> Self {
        self.lease_daemon = daemon;
        self
    }

    /// Makes the worker run VMs.
    #[must_use]
    pub fn with_hypervisor(mut self, hypervisor: Arc<dyn Hypervisor>) -> Self {
        self.hypervisor = Some(hypervisor);
        self
    }

    /// Replaces the host's `/run/sdm`.
    #[must_use]
    pub fn with_run_dir(mut self, run_dir: SimulatedRunDir) -> Self {
        self.run_dir = run_dir;
        self
    }

    /// From now on orders on this domain hang before their first call.
    pub fn hang(&self, domain: Uuid) {
        self.faults.send_modify(|faults| {
            faults.hung.insert(domain);
        });
    }

    /// Resumes the domain's hung orders.
    pub fn unhang(&self, domain: Uuid) {
        self.faults.send_modify(|faults| {
            faults.hung.remove(&domain);
        });
    }

    /// From now on a killed process is not reaped.
    pub fn freeze(&self) {
        self.faults.send_modify(|faults| faults.frozen = true);
    }

    /// Lets killed processes exit.
    pub fn thaw(&self) {
        self.faults.send_modify(|faults| faults.frozen = false);
    }

    /// Kills every process from outside, as an out-of-memory killer would.
    pub fn kill_all(&self) {
        for kill in self.kills.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            kill.cancel();
        }
    }

    /// The number of processes that were killed or have ended, but are not reaped yet.
    #[must_use]
    pub fn dying(&self) -> watch::Receiver<usize> {
        self.dying.subscribe()
    }

    /// The number of unreaped processes, including dying ones.
    #[must_use]
    pub fn living(&self) -> watch::Receiver<usize> {
        self.living.subscribe()
    }
}

/// The runner of one process. It blocks orders on hung domains, and tracks when all orders have ended.
struct FaultyRunner {
    inner: Arc<dyn OrderRunner>,
    faults: watch::Receiver<Faults>,
    killed: CancellationToken,
    orders: TaskTracker,
}

impl OrderRunner for FaultyRunner {
    fn run(&self, order: Order, context: OrderContext) -> BoxFuture<'static, Outcome> {
        let domain = order.domain().domain;
        let mut faults = self.faults.clone();
        let killed = self.killed.clone();
        let inner = Arc::clone(&self.inner);
        let cancel = context.cancel.clone();
        let running = self.orders.spawn(async move {
            tokio::select! {
                _ = faults.wait_for(|faults| !faults.hung.contains(&domain)) => {}
                () = killed.cancelled() => return Outcome::Stopped,
            }
            let mut running = inner.run(order, context);
            tokio::select! {
                outcome = &mut running => outcome,
                () = killed.cancelled() => {
                    // A thread cannot be killed; it sees the flag between two chunks.
                    cancel.set();
                    running.await
                }
            }
        });
        Box::pin(async move { running.await.unwrap_or(Outcome::Stopped) })
    }

    fn may_block(&self) -> bool {
        self.inner.may_block()
    }
}

impl IoProcesses for InProcess {
    fn start(&self, _lock: ChildrenLock) -> BoxFuture<'static, io::Result<Child>> {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let (exit, exit_seen) = watch::channel(None);
        let killed = CancellationToken::new();
        self.kills.lock().unwrap_or_else(PoisonError::into_inner).push(killed.clone());
        self.living.send_modify(|living| *living += 1);
        let orders = TaskTracker::new();
        let runner = FaultyRunner {
            inner: Arc::clone(&self.runner),
            faults: self.faults.subscribe(),
            killed: killed.clone(),
            orders: orders.clone(),
        };
        let (living, dying) = (self.living.clone(), self.dying.clone());
        let (mut faults, kill) = (self.faults.subscribe(), killed.clone());
        let (daemon, vms) = (self.lease_daemon(), self.hypervisor().map(|hypervisor| (hypervisor, self.run_dir())));
        Box::pin(async move {
            tokio::spawn(async move {
                let mut serving = tokio::spawn(serve(theirs, Arc::new(runner), daemon, vms));
                let how = tokio::select! {
                    _ = &mut serving => "exit status: 0",
                    () = killed.cancelled() => "signal: 9 (SIGKILL)",
                };
                dying.send_modify(|dying| *dying += 1);
                killed.cancel();
                serving.abort();
                orders.close();
                orders.wait().await;
                let _ = faults.wait_for(|faults| !faults.frozen).await;
                dying.send_modify(|dying| *dying -= 1);
                living.send_modify(|living| *living -= 1);
                exit.send_replace(Some(Exit(how.to_owned())));
            });
            Ok(Child {
                pid: 0,
                stream: Box::new(ours),
                buffers: None,
                kill: Arc::new(move || kill.cancel()),
                exit: exit_seen,
            })
        })
    }

    fn lease_daemon(&self) -> Arc<dyn LeaseDaemon> {
        Arc::clone(&self.lease_daemon)
    }

    fn hypervisor(&self) -> Option<Arc<dyn Hypervisor>> {
        self.hypervisor.clone()
    }

    fn run_dir(&self) -> Arc<dyn RunDir> {
        Arc::new(self.run_dir.clone())
    }
}
