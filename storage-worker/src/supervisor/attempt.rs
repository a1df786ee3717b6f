//! Runs one attempt in its own tokio task. The attempt's process is reaped before any report that could let another
//! attempt start; `stall` has the one exception.

use super::domain_process::DomainProcess;
use super::first_luns::FirstLuns;
use super::streams;
use super::unreaped::Unreaped;
use super::write_queue::WritePermit;
use super::write_queue::WriteQueue;
use super::write_queue::WriteTarget;
use crate::assignment::report;
use crate::assignment::report::Stopped;
use crate::data_dir::ChildrenLock;
use crate::metrics::WorkerMetrics;
use crate::process::IoProcess;
use crate::process::IoProcesses;
use crate::process::LeaseClaim;
use crate::process::OrderEnd;
use crate::process::OrderState;
use crate::process::RunningOrder;
use crate::process::Supply;
use crate::supervisor::volumes::Volumes;
use crate::transfer::ProgressBoard;
use crate::transfer::ProgressRow;
use crate::transfer::PullClient;
use crate::transfer::Tickets;
use sdm_host_io::lease;
use sdm_host_io::order::Assignment;
use sdm_host_io::order::BuildPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::Source;
use sdm_host_io::order::SpeedLimit;
use sdm_host_io::order::Stream;
use sdm_proto::block::WantedExtents;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::reason::Reason;
use sdm_proto::report::Report;
use sdm_proto::runtime::Clock;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::mpsc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How long a live order may take to resume its guest when it is stopped. A stopping worker waits longer than this.
const LIVE_STOP_TIMEOUT_MS: u64 = 2_000;

/// What all attempts share.
#[derive(Clone)]
pub(crate) struct AttemptContext {
    pub(crate) processes: Arc<dyn IoProcesses>,
    pub(crate) lock: ChildrenLock,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tickets: Tickets,
    pub(crate) progress: ProgressBoard,
    pub(crate) pull: PullClient,
    /// The worker's name, for host-specific messages.
    pub(crate) name: Arc<str>,
    pub(crate) unreaped: Unreaped,
    pub(crate) write_queue: WriteQueue,
    pub(crate) metrics: Arc<WorkerMetrics>,
    /// The order may have left its guest suspended or frozen.
    pub(crate) live_order_ended: Arc<Notify>,
    pub(crate) first_luns: FirstLuns,
}

/// A message from an attempt to the supervisor.
#[derive(Debug)]
pub(super) struct AttemptMessage {
    pub(super) token: String,
    /// Distinguishes several starts of the same token.
    pub(super) incarnation: u64,
    pub(super) event: AttemptEvent,
}

#[derive(Debug)]
pub(super) enum AttemptEvent {
    /// A report for the cluster. It is final unless it is a checkpoint or a sender's state.
    Answer(Box<Report>),
    /// The attempt has ended, and its process, if any, has been reaped.
    Over,
}

pub(super) struct Attempt {
    pub(super) context: AttemptContext,
    pub(super) assignment: Assignment,
    /// The assignment's token, as messages and tickets have it.
    pub(super) token: String,
    pub(super) incarnation: u64,
    pub(super) stop: CancellationToken,
    /// From the latest assignment, as is `supply`. Every process of the attempt follows both.
    pub(super) speed_limit: watch::Receiver<SpeedLimit>,
    pub(super) supply: watch::Receiver<Supply>,
    pub(super) messages: mpsc::Sender<AttemptMessage>,
    /// Set if the worker runs VMs.
    pub(super) volumes: Option<Arc<Volumes>>,
}

/// An I/O process that runs a single order.
pub(super) struct DedicatedProcess {
    pub(super) process: IoProcess,
    pub(super) order: RunningOrder,
}

/// What the cluster was last told about an order's progress.
struct Reported {
    durable_bytes: u64,
    allocated_bytes: u64,
    wanted: Vec<WantedExtents>,
    start_ms: u64,
    last_ms: u64,
}

impl Reported {
    /// When to report space that was taken without a checkpoint. Each report is a log entry, so they get rarer with age.
    fn growth_due_ms(&self) -> u64 {
        self.last_ms + (self.last_ms.saturating_sub(self.start_ms) / 16).clamp(2_000, 30_000)
    }
}

pub(super) enum DriveEnd {
    Ended(OrderEnd),
    /// The attempt was stopped and its process killed. The process may take long to exit, so the caller must release
    /// everything else before it waits.
    Killed,
}

impl Attempt {
    /// Runs the attempt to its end. Short orders run in `domain`.
    pub(super) async fn run(self, domain: DomainProcess) {
        if let Order::ReleaseExtents(order) = &self.assignment.order {
            self.release(order, &domain).await;
        } else {
            match async {
                self.await_turn_for_keys().await?;
                self.await_devices().await?;
                self.own_extents().await
            }
            .await
            {
                Ok(_permit) => self.work(&domain).await,
                Err(answer) => self.report(answer).await,
            }
        }
        self.notify(AttemptEvent::Over).await;
    }

    async fn work(&self, domain: &DomainProcess) {
        let Assignment { attempt, order, stream, .. } = &self.assignment;
        let phase = match stream {
            None if order.is_short() => "step",
            None if matches!(order, Order::Live(live) if !live.action.is_block_job()) => "step",
            None => "copy",
            Some(Stream::Pull(_)) => "pull",
            Some(Stream::Upload { .. }) => "waiting for sender",
            Some(Stream::Download { .. } | Stream::Serve { .. }) => "waiting for reader",
        };
        self.context.metrics.running_attempts.inc();
        let row = self.context.progress.row(&self.token, *attempt, total_bytes(order), phase);
        let own_files = self.own_files().await;
        let resume = self.resume_point().await;
        let order = order.clone();
        match stream {
            None if self.assignment.shares_process() => self.step(domain, order, &row).await,
            None => self.build(order.resumed(resume), &row).await,
            Some(Stream::Pull(source)) => streams::pull(self, order, resume, source, &row).await,
            Some(Stream::Upload { ticket }) => streams::receive(self, order, resume, ticket, &row).await,
            Some(Stream::Download { ticket }) => streams::send(self, order, ticket, &row).await,
            Some(Stream::Serve { ticket }) => streams::serve(self, order, ticket, &row).await,
        }
        if matches!(self.assignment.order, Order::Live(_)) {
            self.context.live_order_ended.notify_one();
        }
        // The same token may restart immediately and register its own row.
        drop((row, own_files));
        self.context.metrics.running_attempts.dec();
    }

    async fn step(&self, domain: &DomainProcess, order: Order, row: &ProgressRow) {
        // Held until the order has ended, however long a killed process takes for that.
        let (_permit, _slot) = tokio::select! {
            places = async { (self.write_permit(&order).await, domain.slot().await) } => places,
            () = self.stop.cancelled() => return,
        };
        let answer = match domain.run(order.clone()).await {
            Ok(mut running) => {
                let end = match self.drive(&mut running, None, row).await {
                    DriveEnd::Ended(end) => end,
                    DriveEnd::Killed => running.ended().await,
                };
                self.answer_of(&order, end)
            }
            Err(error) => {
                report::failed(Reason::DomainUnreachable, error.to_string(), "the worker keeps probing the domain")
            }
        };
        self.report(answer).await;
    }

    async fn write_permit(&self, order: &Order) -> Option<WritePermit> {
        match WriteTarget::of(order) {
            Some(place) => Some(self.context.write_queue.take(place, &self.assignment.paths()).await),
            None => None,
        }
    }

    async fn build(&self, order: Order, row: &ProgressRow) {
        let _permit = tokio::select! {
            write_permit = self.write_permit(&order) => write_permit,
            () = self.stop.cancelled() => return,
        };
        let mut own = match self.start(order.clone()).await {
            Ok(own) => own,
            Err(answer) => return self.report(answer).await,
        };
        let stalled = self.stalled(own.order.state());
        let driven = tokio::select! {
            driven = self.drive(&mut own.order, Some(&own.process), row) => driven,
            () = stalled => return self.give_up(&own.process).await,
        };
        let answer = match driven {
            DriveEnd::Ended(end) => self.conclude(&own.process, &order, end).await,
            DriveEnd::Killed => self.reap_killed(own, &order).await,
        };
        self.report(answer).await;
    }

    /// Starts a process that runs `order`. Waits first while too many killed processes on the same paths have not
    /// exited.
    pub(super) async fn start(&self, order: Order) -> Result<DedicatedProcess, Report> {
        self.start_with_offer(order, None).await
    }

    /// Like `start`, for a client that may pass its file to the process.
    pub(super) async fn start_with_offer(
        &self,
        mut order: Order,
        offer: Option<FileOffer>,
    ) -> Result<DedicatedProcess, Report> {
        self.check_resumption(&order)?;
        let paths = self.assignment.paths();
        tokio::select! {
            () = self.context.unreaped.wait_for_slot(&paths) => {}
            () = self.stop.cancelled() => return Err(Report::Stopped),
            () = self.start_timed_out() => {
                let message = "too many killed I/O processes on these paths have not exited";
                return Err(super::stall::stalled(message, "the storage hangs; check its log and the kernel log"));
            }
        }
        let child = self.context.processes.start(self.context.lock.serving(&paths)).await.map_err(|error| {
            let message = format!("cannot start an I/O process: {error}");
            report::failed(Reason::NoProcess, message, "check the process and memory limits on the worker's host")
        })?;
        let process = IoProcess::counted(child, self.context.metrics.io.clone());
        tracing::debug!(token = self.token, pid = process.pid(), "started an I/O process for the attempt");
        let claim = self.assignment.lease.clone().map(|mut lease| {
            lease.lockspace = self.context.first_luns.located(&lease.lockspace);
            LeaseClaim { lease, attempt: self.token.clone() }
        });
        // An earlier process of this attempt may have asked for more extents, and used them.
        let written = order.domain().domain;
        let is_live = matches!(order, Order::Live(_));
        for (root, _) in order.placements_mut().into_iter().filter(|(root, _)| root.domain == written && !is_live) {
            if let Some(extents) = &mut root.extents {
                **extents = self.supply.borrow().granted.clone();
            }
        }
        let order = process.submit_limited(order, claim, offer, self.speed_limit.clone());
        Ok(DedicatedProcess { process, order })
    }

    /// Waits for an order's end and publishes its progress. If the attempt is stopped, a dedicated process is killed
    /// (and not waited for), and an order in a shared process is cancelled.
    pub(super) async fn drive(
        &self,
        running: &mut RunningOrder,
        own: Option<&IoProcess>,
        row: &ProgressRow,
    ) -> DriveEnd {
        let mut state = running.state();
        let mut is_stopping = false;
        let start_ms = self.context.clock.now_ms();
        let mut reported =
            Reported { durable_bytes: 0, allocated_bytes: 0, wanted: Vec::new(), start_ms, last_ms: start_ms };
        let mut supplying = std::pin::pin!(running.follow_supply(self.supply.clone()));
        loop {
            let has_grown = state.borrow().allocated_bytes() > reported.allocated_bytes;
            tokio::select! {
                end = running.ended() => return DriveEnd::Ended(end),
                never = &mut supplying => match never {},
                Ok(()) = state.changed() => {
                    let now = state.borrow_and_update().clone();
                    row.advance(&now, self.context.clock.now_ms());
                    if now.durable_bytes() > reported.durable_bytes || now.wanted != reported.wanted {
                        self.report_checkpoint(&now, &mut reported).await;
                    }
                }
                () = async { self.context.clock.sleep_until(reported.growth_due_ms()).await }, if has_grown => {
                    let now = state.borrow().clone();
                    self.report_checkpoint(&now, &mut reported).await;
                }
                () = self.stop.cancelled(), if !is_stopping => {
                    is_stopping = true;
                    match own {
                        Some(process) => {
                            if let Some(end) = self.wind_down(running).await {
                                return DriveEnd::Ended(end);
                            }
                            process.kill();
                            return DriveEnd::Killed;
                        }
                        None => running.cancel().await,
                    }
                }
            }
        }
    }

    /// Gives a live order a moment to end by itself, because a kill could leave its guest suspended.
    async fn wind_down(&self, running: &mut RunningOrder) -> Option<OrderEnd> {
        if !matches!(self.assignment.order, Order::Live(_)) {
            return None;
        }
        let clock = &self.context.clock;
        tokio::select! {
            biased;
            end = async { running.cancel().await; running.ended().await } => Some(end),
            () = clock.sleep_until(clock.now_ms().saturating_add(LIVE_STOP_TIMEOUT_MS)) => None,
        }
    }

    /// Reports the whole state, because a checkpoint replaces the earlier ones, with their resume point and requests.
    async fn report_checkpoint(&self, state: &OrderState, reported: &mut Reported) {
        let durable_bytes = state.durable_bytes();
        let allocated_bytes = state.allocated_bytes();
        let wanted = state.wanted.clone();
        let last_ms = self.context.clock.now_ms();
        *reported = Reported { durable_bytes, allocated_bytes, wanted: wanted.clone(), last_ms, ..*reported };
        let point = if self.assignment.keeps_checkpoints { state.resume.as_ref() } else { None };
        let resume_point = point.and_then(ResumePoint::encode).unwrap_or_default();
        self.report(Report::Checkpoint { durable_bytes, resume_point, allocated_bytes: Some(allocated_bytes), wanted })
            .await;
    }

    pub(super) fn answer_of(&self, order: &Order, end: OrderEnd) -> Report {
        let stopped = if self.stop.is_cancelled() { Stopped::Yes } else { Stopped::No };
        let answer = report::at_worker(report::answer(order, end, stopped), &self.context.name);
        if report::is_host_specific(order, &answer) { report::as_failure(answer) } else { answer }
    }

    /// Waits for a killed process to exit, however long that takes, and returns the order's answer. The caller must
    /// have released its streams and tickets.
    pub(super) async fn reap_killed(&self, own: DedicatedProcess, order: &Order) -> Report {
        let DedicatedProcess { process, order: mut running } = own;
        if !process.is_reaped() {
            tracing::debug!(token = self.token, pid = process.pid(), "waiting for a killed process to exit");
        }
        let counted = self.context.unreaped.count(self.assignment.paths());
        let end = running.ended().await;
        drop(counted);
        self.conclude(&process, order, end).await
    }

    /// Returns the order's answer after its process has been reaped.
    pub(super) async fn conclude(&self, process: &IoProcess, order: &Order, end: OrderEnd) -> Report {
        let answer = self.with_lease_failure(self.answer_of(order, end)).await;
        self.end(process).await;
        answer
    }

    /// Adds the cause to an unexpected exit, if the process lost its lease. The reason stays PROCESS_DIED, which tells
    /// the cluster that unsynced writes may remain on this host.
    async fn with_lease_failure(&self, mut answer: Report) -> Report {
        if let (Report::Failed { reason, message, hint }, Some(lease)) = (&mut answer, &self.assignment.lease)
            && *reason == Reason::ProcessDied
            && let Err(error) = lease::check_generation(lease, &*self.context.processes.lease_daemon()).await
        {
            let cause = lease::lease_refusal(lease, error);
            *message = format!("the I/O process ended because it {}", cause.message);
            *hint = cause.hint;
        }
        answer
    }

    /// Kills a process and waits until it was reaped.
    pub(super) async fn end(&self, process: &IoProcess) {
        process.kill();
        let counted = self.context.unreaped.count(self.assignment.paths());
        process.reaped().await;
        drop(counted);
    }

    pub(super) async fn report(&self, answer: Report) {
        self.notify(AttemptEvent::Answer(Box::new(answer))).await;
    }

    pub(super) async fn sender(&self, connected: bool) {
        self.report(Report::Peer { connected }).await;
    }

    async fn notify(&self, event: AttemptEvent) {
        let message = AttemptMessage { token: self.token.clone(), incarnation: self.incarnation, event };
        // This fails only when the supervisor is gone.
        let _ = self.messages.send(message).await;
    }
}

/// The bytes of all volumes, as far as the cluster knows. Otherwise the order's first progress report gives the total.
fn total_bytes(order: &Order) -> u64 {
    match order {
        Order::BuildPlacement(BuildPlacement { placement, source, .. }) if *source != Source::PullCopy => {
            placement.volumes.iter().map(|spec| spec.file_bytes).fold(0, u64::saturating_add)
        }
        Order::SendPlacement(order) => match order.flattened.last() {
            Some(top) => top.virtual_size,
            None => order.volumes.iter().map(|volume| volume.file_bytes).fold(0, u64::saturating_add),
        },
        _ => 0,
    }
}
