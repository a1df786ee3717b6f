//! Manages one domain's I/O process, which runs probes and short steps. A process that misses a probe deadline is
//! killed and replaced, unless too many killed ones have not exited. Other domains are not affected.

use super::first_luns::FirstLuns;
use super::reachability::Probe;
use super::reachability::Reachability;
use crate::data_dir::ChildrenLock;
use crate::gateway::Outbox;
use crate::metrics::WorkerMetrics;
use crate::process::IoProcess;
use crate::process::IoProcesses;
use crate::process::ORDERS_MAX;
use crate::process::OrderEnd;
use crate::process::RunningOrder;
use sdm_host_io::order;
use sdm_host_io::order::CheckKeys;
use sdm_host_io::order::ExpectedKeys;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_proto::block::LunFault;
use sdm_proto::block::LunFaultKind;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::Clock;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time between two probes.
const PROBE_INTERVAL_MS: u64 = 2_000;

/// The time between two checks of a domain's SCSI reservations. Each one sends a command on every path.
const KEYS_INTERVAL_MS: u64 = 10_000;

/// The delay before a failed probe is repeated.
const CONFIRM_MS: u64 = 500;

/// How long a probe may take. A busy disk takes a second; an NFS server that restarts is noticed.
const PROBE_DEADLINE_MS: u64 = 6_000;

/// The limit for live and unreaped processes of one domain. More would pile up behind an uninterruptible mount.
pub(crate) const CHILDREN_MAX: usize = 3;

/// Steps that a child runs at once, beside a probe.
const STEPS_MAX: usize = ORDERS_MAX - 1;

/// Steps that wait for the domain's process.
const STEPS_WAITING_MAX: usize = 16;

/// Why a step was not started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotStarted {
    /// Too many of the domain's killed processes have not exited.
    #[error("the domain's I/O hangs: {CHILDREN_MAX} killed processes have not exited")]
    Hung,
    /// The system could not start a process.
    #[error("cannot start an I/O process: {0}")]
    NoProcess(String),
    /// The worker no longer serves the domain.
    #[error("the domain's process is being stopped")]
    Ending,
}

struct Step {
    order: Order,
    answer: oneshot::Sender<Result<RunningOrder, NotStarted>>,
}

/// A handle. When the last one is dropped, the process ends.
#[derive(Debug, Clone)]
pub(super) struct DomainProcess {
    steps: mpsc::Sender<Step>,
    slots: Arc<Semaphore>,
    probing: Arc<watch::Sender<bool>>,
    expected_keys: Arc<watch::Sender<Option<ExpectedKeys>>>,
    root: Arc<watch::Sender<DomainRoot>>,
    killing: Arc<Notify>,
}

/// One of the slots for concurrent orders in a domain's child.
pub(super) struct Slot(#[expect(dead_code, reason = "held, not used")] Option<OwnedSemaphorePermit>);

#[derive(Clone)]
pub(super) struct DomainProcesses {
    pub(super) processes: Arc<dyn IoProcesses>,
    pub(super) lock: ChildrenLock,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) outbox: Outbox,
    pub(super) metrics: Arc<WorkerMetrics>,
    pub(super) first_luns: FirstLuns,
}

impl DomainProcesses {
    /// Returns a domain's handle. The process starts on first use.
    pub(super) fn of(&self, root: DomainRoot) -> DomainProcess {
        let (steps, waiting) = mpsc::channel(STEPS_WAITING_MAX);
        let killing = Arc::new(Notify::new());
        let (probing, probing_seen) = watch::channel(false);
        let expected_keys = Arc::new(watch::Sender::new(None));
        let id = root.domain.to_string();
        let root = Arc::new(watch::Sender::new(root));
        let watched = WatchedDomain {
            id,
            root: root.subscribe(),
            from: self.clone(),
            steps: waiting,
            killing: Arc::clone(&killing),
            probing: probing_seen,
            process: None,
            probe: None,
            probe_begun: Instant::now(),
            next_probe_ms: 0,
            children: Arc::new(Semaphore::new(CHILDREN_MAX)),
            seen: Reachability::default(),
            expected_keys: expected_keys.subscribe(),
            key_faults: Vec::new(),
            next_keys_ms: 0,
        };
        tokio::spawn(watched.run());
        let slots = Arc::new(Semaphore::new(STEPS_MAX));
        DomainProcess { steps, slots, probing: Arc::new(probing), expected_keys, root, killing }
    }
}

impl DomainProcess {
    /// Waits for a free slot, which is held until the result is dropped.
    pub(super) async fn slot(&self) -> Slot {
        // The semaphore is never closed.
        Slot(Arc::clone(&self.slots).acquire_owned().await.ok())
    }

    /// Starts a step.
    pub(super) async fn run(&self, order: Order) -> Result<RunningOrder, NotStarted> {
        let (answer, answered) = oneshot::channel();
        self.steps.send(Step { order, answer }).await.map_err(|_| NotStarted::Ending)?;
        answered.await.map_err(|_| NotStarted::Ending)?
    }

    /// Kills the child, and with it all its steps. Probes continue in another.
    pub(super) fn kill(&self) {
        self.killing.notify_one();
    }

    pub(super) fn is_probed(&self) -> bool {
        *self.probing.borrow()
    }

    /// With keys, the probes also check the domain's SCSI reservations.
    pub(super) fn expect_keys(&self, keys: Option<ExpectedKeys>) {
        self.expected_keys.send_replace(keys);
    }

    /// Replaces what the probes look for. The order that started the process may predate the domain's layout.
    pub(super) fn expect_root(&self, root: DomainRoot) {
        self.root.send_replace(root);
    }

    pub(super) fn probe(&self, wanted: bool) {
        self.probing.send_if_modified(|probing| std::mem::replace(probing, wanted) != wanted);
    }
}

/// The state of a domain's task.
struct WatchedDomain {
    id: String,
    root: watch::Receiver<DomainRoot>,
    from: DomainProcesses,
    steps: mpsc::Receiver<Step>,
    killing: Arc<Notify>,
    probing: watch::Receiver<bool>,
    process: Option<IoProcess>,
    /// The running probe and its deadline.
    probe: Option<(RunningOrder, u64)>,
    probe_begun: Instant,
    next_probe_ms: u64,
    children: Arc<Semaphore>,
    seen: Reachability,
    expected_keys: watch::Receiver<Option<ExpectedKeys>>,
    /// What the last check of the keys has found, and when the next one is due.
    key_faults: Vec<LunFault>,
    next_keys_ms: u64,
}

enum Event {
    Step(Box<Step>),
    Kill,
    ProbingChanged,
    ProbeEnded(OrderEnd),
    Timer,
    Over,
}

impl WatchedDomain {
    async fn run(mut self) {
        loop {
            match self.next_event().await {
                Event::Over => return self.from.metrics.forget_domain(&self.id),
                Event::Step(step) => {
                    let Step { order, answer } = *step;
                    let _ = answer.send(self.start_step(order).await);
                }
                Event::Kill => self.give_up(),
                Event::ProbingChanged => {
                    self.from.metrics.forget_domain(&self.id);
                    self.seen = Reachability::default();
                    self.next_probe_ms = 0;
                }
                Event::ProbeEnded(end) => {
                    self.probe = None;
                    match end {
                        OrderEnd::Outcome(Outcome::Done(order::Done::KeysChecked(faults))) => self.on_keys(faults),
                        end => self.on_probe(found(end)),
                    }
                }
                Event::Timer => self.on_timer().await,
            }
        }
    }

    async fn next_event(&mut self) -> Event {
        let probing = *self.probing.borrow();
        let timer_ms = match &self.probe {
            Some((_, deadline_ms)) => *deadline_ms,
            None if probing => self.next_probe_ms,
            None => u64::MAX,
        };
        let probe_ended = async {
            match &mut self.probe {
                Some((probe, _)) => probe.ended().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            step = self.steps.recv() => step.map_or(Event::Over, |step| Event::Step(Box::new(step))),
            () = self.killing.notified() => Event::Kill,
            changed = self.probing.changed() => if changed.is_ok() { Event::ProbingChanged } else { Event::Over },
            end = probe_ended => Event::ProbeEnded(end),
            () = self.from.clock.sleep_until(timer_ms) => Event::Timer,
        }
    }

    fn path(&self) -> PathBuf {
        self.root.borrow().path().to_owned()
    }

    /// Returns the running child, or starts one.
    async fn process(&mut self) -> Result<IoProcess, NotStarted> {
        if let Some(process) = self.process.as_ref().filter(|process| !process.is_reaped()) {
            return Ok(process.clone());
        }
        self.process = None;
        let permit = Arc::clone(&self.children).try_acquire_owned().map_err(|_| NotStarted::Hung)?;
        let lock = self.from.lock.serving(&[self.path()]);
        let child = self.from.processes.start(lock).await.map_err(|error| NotStarted::NoProcess(error.to_string()))?;
        let process = IoProcess::counted(child, self.from.metrics.io.clone());
        tracing::debug!(domain = self.id, pid = process.pid(), "started an I/O process for the domain");
        let exit = process.exit();
        tokio::spawn(async move {
            exit.reaped().await;
            drop(permit);
        });
        self.process = Some(process.clone());
        Ok(process)
    }

    async fn start_step(&mut self, order: Order) -> Result<RunningOrder, NotStarted> {
        Ok(self.process().await?.submit(order).await)
    }

    /// Kills the process. Its orders end when it has been reaped.
    fn give_up(&mut self) {
        self.probe = None;
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    async fn on_timer(&mut self) {
        if self.probe.take().is_some() {
            let message = format!("the domain's I/O hangs: a probe took more than {} s", PROBE_DEADLINE_MS / 1000);
            tracing::warn!(domain = self.id, "a domain probe timed out; killing its process");
            self.give_up();
            return self.on_probe(Probe::Hung { message });
        }
        self.probe_begun = Instant::now();
        match self.process().await {
            Ok(process) => {
                let probe = process.submit(self.next_probe()).await;
                self.probe = Some((probe, self.from.clock.now_ms() + PROBE_DEADLINE_MS));
            }
            Err(error @ NotStarted::Hung) => self.on_probe(Probe::Hung { message: error.to_string() }),
            Err(error) => self.on_probe(Probe::Bad { reason: Reason::NoProcess.into(), message: error.to_string() }),
        }
    }

    /// A check of the keys takes the place of a probe, and the probe follows at once.
    fn next_probe(&mut self) -> Order {
        let mut domain = self.root.borrow().clone();
        if domain.location.is_block() {
            domain.luns.get_or_insert_default().finds_missing = true;
        }
        let now_ms = self.from.clock.now_ms();
        let is_due = now_ms >= self.next_keys_ms && self.seen.shown_reachable() == Some(true);
        match self.expected_keys.borrow().clone() {
            Some(expected) if is_due => {
                // A fault is normally repaired within moments, and its warning is to end with it.
                self.next_keys_ms =
                    now_ms + if self.key_faults.is_empty() { KEYS_INTERVAL_MS } else { PROBE_INTERVAL_MS };
                return Order::CheckKeys(CheckKeys { domain, expected });
            }
            Some(_) => {}
            None => self.key_faults.clear(),
        }
        Order::ProbeDomain(domain)
    }

    /// Faults stay reported while the reservations cannot be read.
    fn on_keys(&mut self, faults: Option<Vec<LunFault>>) {
        if let Some(mut faults) = faults {
            if faults.iter().any(|fault| fault.kind == LunFaultKind::KeysUnreadable) {
                self.key_faults.retain(|known| faults.iter().all(|fault| fault.kind != known.kind));
                faults.append(&mut self.key_faults);
            }
            self.key_faults = faults;
        }
        self.next_keys_ms = self.next_keys_ms.max(self.from.clock.now_ms() + PROBE_INTERVAL_MS);
    }

    fn on_probe(&mut self, mut probe: Probe) {
        let now_ms = self.from.clock.now_ms();
        if !*self.probing.borrow() {
            return;
        }
        if let Probe::Good(report) = &mut probe {
            // A member keeps only the first faults, and changed paths are the least important ones.
            report.lun_faults.extend(&self.key_faults);
            report.lun_faults.sort_by_key(|fault| fault.kind == LunFaultKind::PathChanged);
            if let Some(found) = report.first_lun.clone() {
                let domain = self.root.borrow().domain;
                self.from.first_luns.record(domain, self.path(), found);
            }
        }
        let path = self.path().display().to_string();
        let is_good = matches!(probe, Probe::Good(_));
        self.from.metrics.record_probe(&self.id, path, is_good, self.probe_begun.elapsed());
        let before = self.seen.shown_reachable();
        if let Some(report) = self.seen.observe(&self.id, probe, now_ms) {
            if before == Some(report.reachable) {
                tracing::debug!(
                    domain = self.id,
                    free_bytes = report.free_bytes,
                    why = report.message,
                    "domain probed"
                );
            } else if report.reachable {
                tracing::info!(domain = self.id, free_bytes = report.free_bytes, "the domain is reachable");
            } else {
                tracing::warn!(
                    domain = self.id,
                    reason = report.reason,
                    why = report.message,
                    "the domain is unreachable"
                );
            }
            self.from.outbox.domain(report);
        }
        self.next_probe_ms = now_ms + if self.seen.needs_confirmation() { CONFIRM_MS } else { PROBE_INTERVAL_MS };
    }
}

fn found(end: OrderEnd) -> Probe {
    let bad = |reason: Reason, message: String| Probe::Bad { reason: reason.into(), message };
    match end {
        OrderEnd::Outcome(Outcome::Done(order::Done::DomainProbed(report))) => Probe::Good(*report),
        OrderEnd::Outcome(Outcome::Refused(refusal)) => bad(refusal.code, refusal.message),
        OrderEnd::Outcome(Outcome::Failed(failure)) => bad(Reason::IoError, failure.message),
        OrderEnd::Outcome(outcome) => Probe::Bad {
            reason: Reason::Internal.to_string(),
            message: format!("unexpected probe result: {outcome:?}"),
        },
        OrderEnd::ProcessGone(exit) => bad(Reason::ProcessDied, format!("the domain's I/O process exited: {}", exit.0)),
    }
}
