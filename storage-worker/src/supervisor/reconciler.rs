//! The supervisor's loop: starts newly assigned attempts, stops those that are no longer assigned, and forwards their
//! reports.
//!
//! ```text
//!              named by a set                    final report
//!   (unknown) ────────────────► Running ──────────────────────────► Answered
//!                                │  absent, or tenure over             │ absent
//!                                ▼                                     ▼
//!                             Stopping ──── over, still named ──► Answered(Stopped)
//!                                │ over, absent
//!                                ▼
//!                            (unknown)
//! ```

use super::attempt::Attempt;
use super::attempt::AttemptContext;
use super::attempt::AttemptEvent;
use super::attempt::AttemptMessage;
use super::domain_process::DomainProcess;
use super::domain_process::DomainProcesses;
use super::guest_recovery::recover_guests;
use super::runs::HostVms;
use crate::assignment::allowed_paths::AllowedPaths;
use crate::assignment::report;
use crate::assignment::validation;
use crate::assignment::validation::Rejection;
use crate::gateway::DesiredState;
use crate::gateway::Outbox;
use crate::process::Supply;
use bytes::Bytes;
use sdm_host_io::order::Assignment;
use sdm_host_io::order::Order;
use sdm_host_io::order::SpeedLimit;
use sdm_host_io::runs::Claim;
use sdm_proto::limits;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::PoolIdentity;
use sdm_proto::order::wire::read_domain;
use sdm_proto::order::wire::read_speed_limit;
use sdm_proto::reason::Reason;
use sdm_proto::report::Report;
use sdm_proto::wire::internal::v1 as wire;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::mpsc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

/// The capacity of the channel from attempts.
const MESSAGES_MAX: usize = 2 * limits::ASSIGNMENTS_MAX;

/// Far more attempts than can be open at once.
const CHECKPOINTED_MAX: usize = 8 * limits::ASSIGNMENTS_MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    Stopping,
    Answered,
}

/// What the supervisor keeps of an attempt.
struct Entry {
    incarnation: u64,
    tenure: u64,
    phase: Phase,
    /// Whether its task still runs. A ticket stays valid after the answer.
    alive: bool,
    may_restart: bool,
    /// Whether it works on a running VM.
    is_live: bool,
    is_release: bool,
    /// The domain whose process the attempt may use.
    domain: Option<Uuid>,
    stop: CancellationToken,
    speed_limit: watch::Sender<SpeedLimit>,
    supply: watch::Sender<Supply>,
    /// The assignment that `supply` was read from. `None` if the attempt cannot get extents.
    encoded: Option<Bytes>,
}

pub(crate) struct Supervisor {
    context: AttemptContext,
    domains_from: DomainProcesses,
    reach: AllowedPaths,
    outbox: Outbox,
    desired: watch::Receiver<DesiredState>,
    entries: BTreeMap<String, Entry>,
    domains: BTreeMap<Uuid, (DomainRoot, DomainProcess)>,
    messages: mpsc::Receiver<AttemptMessage>,
    message_sender: mpsc::Sender<AttemptMessage>,
    /// The latest attempts that reported a resume point. Running one again would replace the files that it describes.
    checkpointed: VecDeque<String>,
    /// Set if the worker runs VMs.
    vms: Option<HostVms>,
    incarnations: u64,
    wanted: DesiredState,
    tenure: u64,
}

enum Event {
    DesiredState,
    AttemptMessage(AttemptMessage),
    GatewayGone,
}

impl Supervisor {
    pub(crate) fn new(
        context: AttemptContext,
        reach: Vec<PathBuf>,
        outbox: Outbox,
        desired: watch::Receiver<DesiredState>,
        claim: Option<Claim>,
    ) -> Self {
        let reach = AllowedPaths::new(reach);
        let vms = claim.and_then(|claim| HostVms::start(claim, &context, &outbox, &reach));
        let (message_sender, messages) = mpsc::channel(MESSAGES_MAX);
        let domains_from = DomainProcesses {
            processes: Arc::clone(&context.processes),
            lock: context.lock.clone(),
            clock: Arc::clone(&context.clock),
            outbox: outbox.clone(),
            metrics: Arc::clone(&context.metrics),
            first_luns: context.first_luns.clone(),
        };
        Self {
            context,
            domains_from,
            reach,
            outbox,
            desired,
            entries: BTreeMap::new(),
            domains: BTreeMap::new(),
            messages,
            message_sender,
            checkpointed: VecDeque::new(),
            vms,
            incarnations: 0,
            wanted: DesiredState::default(),
            tenure: 0,
        }
    }

    /// Runs until `stop` is cancelled, then stops all attempts and returns when their last process has been reaped.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let _recovery = AbortOnDropHandle::new(tokio::spawn(recover_guests(self.context.clone())));
        let events = async {
            loop {
                let event = self.next_event().await;
                if !self.on_event(event) {
                    return;
                }
            }
        };
        tokio::select! {
            () = events => {}
            () = stop.cancelled() => {}
        }
        self.wanted = DesiredState { tenure: u64::MAX, ..DesiredState::default() };
        self.reconcile();
        while self.entries.values().any(|entry| entry.alive) {
            match self.messages.recv().await {
                Some(message) => self.on_message(message),
                None => return,
            }
        }
    }

    async fn next_event(&mut self) -> Event {
        let may_remove_links = async {
            match &self.vms {
                Some(vms) => vms.paths.guests_become_known().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = may_remove_links => Event::DesiredState,
            changed = self.desired.changed() => if changed.is_ok() { Event::DesiredState } else { Event::GatewayGone },
            message = self.messages.recv() => message.map_or(Event::GatewayGone, Event::AttemptMessage),
        }
    }

    fn on_event(&mut self, event: Event) -> bool {
        match event {
            Event::DesiredState => {
                self.wanted = self.desired.borrow_and_update().clone();
                self.reconcile();
            }
            Event::AttemptMessage(message) => self.on_message(message),
            Event::GatewayGone => return false,
        }
        true
    }

    fn reconcile(&mut self) {
        let wanted = self.wanted.clone();
        let items: BTreeMap<&str, &wire::Assignment> = wanted
            .assignments
            .iter()
            .flat_map(|set| &set.items)
            .take(limits::ASSIGNMENTS_MAX)
            .map(|assignment| (assignment.token.as_str(), assignment))
            .collect();
        if self.tenure != wanted.tenure {
            self.tenure = wanted.tenure;
            // Killing stops all writes at once. Cancelling each step could take longer than the lease has left.
            for (_, process) in self.domains.values() {
                process.kill();
            }
        }
        self.drop_absent(&items, wanted.tenure);
        self.apply_links(&wanted);
        if let (Some(identity), Some(set)) = (wanted.session, &wanted.assignments) {
            self.reconcile_domains(identity, &set.domains);
            for assignment in items.into_values() {
                match self.entries.get_mut(&assignment.token) {
                    // An attempt that is being stopped must not run on for a moment.
                    Some(entry) if entry.stop.is_cancelled() => {}
                    Some(entry) => entry.follow(assignment),
                    // The set was full, and a later one has the order.
                    None if assignment.same_order && assignment.encoded.is_empty() && !assignment.stop => {}
                    None => self.start(identity, assignment),
                }
            }
        }
        self.drop_unused_domains();
    }

    /// Runs before any attempt of the same assignments starts.
    fn apply_links(&mut self, wanted: &DesiredState) {
        let Some(mut vms) = self.vms.take() else { return };
        match (wanted.session, &wanted.assignments) {
            (Some(identity), Some(set)) => vms.paths.apply(identity, set, |root| self.domain(root)),
            _ => vms.paths.go_offline(self.context.clock.now_ms()),
        }
        self.vms = Some(vms);
    }

    /// Stops attempts that are no longer assigned, and settles those that have ended.
    fn drop_absent(&mut self, items: &BTreeMap<&str, &wire::Assignment>, tenure: u64) {
        let outbox = &self.outbox;
        // Without a valid set (the lease expired), everything stops, but nothing is forgotten: the next set may name it
        // again.
        let has_valid_set = self.wanted.assignments.is_some();
        self.entries.retain(|token, entry| {
            let item = items.get(token.as_str());
            let named = item.is_some();
            let stopped = item.is_some_and(|item| item.stop);
            if !named || (stopped || entry.tenure != tenure) && entry.phase == Phase::Running {
                entry.stop.cancel();
                if entry.phase == Phase::Running {
                    entry.phase = Phase::Stopping;
                }
            }
            if has_valid_set && !named {
                outbox.forget(token);
            }
            if entry.alive || !has_valid_set {
                return true;
            }
            named && entry.settle(token, outbox)
        });
    }

    /// Probes the domains that the set names, under this worker's prefixes.
    fn reconcile_domains(&mut self, identity: PoolIdentity, targets: &[wire::DomainTarget]) {
        let mut probed = BTreeSet::new();
        for target in targets {
            match read_domain(target, identity) {
                Ok(root) if self.reach.covers(root.path()) => {
                    probed.insert(root.domain);
                    let process = self.domain(root.clone());
                    process.expect_root(root);
                    process.expect_keys(sdm_proto::order::wire::decoded(&target.expected_keys).ok());
                    process.probe(true);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(domain = target.domain_id, %error, "a domain cannot be probed"),
            }
        }
        for (id, (_, process)) in &self.domains {
            if !probed.contains(id) {
                process.probe(false);
                self.outbox.forget_domain(&id.to_string());
            }
        }
    }

    /// Returns a domain's process, and creates it on first use.
    fn domain(&mut self, root: DomainRoot) -> DomainProcess {
        match self.domains.get(&root.domain) {
            Some((of, process)) if (of.path(), of.identity()) == (root.path(), root.identity()) => process.clone(),
            _ => {
                // The process serves every order of the domain, so it keeps no order's extents.
                let root = DomainRoot { extents: None, ..root };
                let process = self.domains_from.of(root.clone());
                self.domains.insert(root.domain, (root, process.clone()));
                process
            }
        }
    }

    fn drop_unused_domains(&mut self) {
        let entries = &self.entries;
        self.domains.retain(|id, (_, process)| {
            process.is_probed() || entries.values().any(|entry| entry.alive && entry.domain == Some(*id))
        });
    }

    /// Decodes and validates an assignment, once for each start of its attempt.
    fn start(&mut self, identity: PoolIdentity, message: &wire::Assignment) {
        match self.accept(identity, message) {
            Ok(assignment) => self.spawn(message, assignment),
            Err(answer) => self.answer_immediately(&message.token, answer.map(|answer| *answer)),
        }
    }

    /// The assignment to run, or the answer that it gets without running, if any.
    fn accept(&self, identity: PoolIdentity, message: &wire::Assignment) -> Result<Assignment, Option<Box<Report>>> {
        if message.stop || self.checkpointed.contains(&message.token) {
            // The attempt does not run here: its process has ended, possibly with the previous supervisor.
            return Err(Some(Report::Stopped.into()));
        }
        let rejected = |rejection| Some(Box::new(self.rejected(&message.token, rejection)));
        let mut assignment = validation::decode(message, identity).map_err(rejected)?;
        if assignment.order == Order::Noop {
            // It touches no storage, so no process is needed.
            return Err(Some(Report::Done { volumes: Vec::new(), bytes: 0 }.into()));
        }
        if let Order::Live(order) = &assignment.order
            && let Some(failure) = self.vms.as_ref().and_then(|vms| vms.paths.failure_for(order))
        {
            return Err(Some(report::refused(failure).into()));
        }
        match validation::validate(&assignment, identity, &self.reach) {
            // No other worker can run it, so after a failure the cluster would send it again at once.
            Err(rejection) if assignment.is_release() => {
                tracing::warn!(
                    token = message.token,
                    ?rejection,
                    "extents stay blocked; check the worker's --reach option"
                );
                return Err(None);
            }
            validated => validated.map_err(rejected)?,
        }
        let now_s = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
        validation::complete(&mut assignment, now_s);
        Ok(assignment)
    }

    /// A failure, not a refusal: another worker may be newer or reach the path, and the next attempt tries that one
    /// first.
    fn rejected(&self, token: &str, rejection: Rejection) -> Report {
        match rejection {
            Rejection::Invalid(error) => {
                tracing::error!(token, %error, "cannot parse an assignment");
                let name = &self.context.name;
                let version = env!("CARGO_PKG_VERSION");
                let message = format!("worker {name} ({version}): invalid assignment: {error}");
                report::failed(
                    Reason::AssignmentUnreadable,
                    message,
                    "upgrade this worker; upgrade workers before members",
                )
            }
            Rejection::OutOfReach(path) => {
                let message = format!("{} is not under any of this worker's --reach prefixes", path.display());
                report::failed(Reason::OutOfReach, message, "check the worker's --reach option")
            }
        }
    }

    fn spawn(&mut self, message: &wire::Assignment, assignment: Assignment) {
        let token = message.token.clone();
        let root = assignment.order.domain();
        let is_release = assignment.is_release();
        if !is_release {
            let txn = assignment.txn.to_string();
            let attempt = assignment.attempt;
            tracing::info!(token, txn, attempt, domain = %root.domain, "starting an attempt");
        }
        let domain = self.domain(root.clone());
        self.incarnations += 1;
        let entry = Entry {
            incarnation: self.incarnations,
            tenure: self.wanted.tenure,
            phase: Phase::Running,
            alive: true,
            may_restart: assignment.may_restart(),
            is_live: matches!(assignment.order, Order::Live(_)),
            is_release,
            domain: Some(root.domain),
            stop: CancellationToken::new(),
            speed_limit: watch::Sender::new(assignment.speed_limit),
            supply: watch::Sender::new(supply_of(&assignment)),
            encoded: root.extents.is_some().then(|| message.encoded.clone()),
        };
        let attempt = Attempt {
            context: self.context.clone(),
            incarnation: entry.incarnation,
            stop: entry.stop.clone(),
            speed_limit: entry.speed_limit.subscribe(),
            supply: entry.supply.subscribe(),
            messages: self.message_sender.clone(),
            volumes: self.vms.as_ref().map(|vms| Arc::clone(&vms.paths.volumes)),
            token: token.clone(),
            assignment,
        };
        self.entries.insert(token, entry);
        tokio::spawn(attempt.run(domain));
    }

    /// Settles an assignment without an attempt.
    fn answer_immediately(&mut self, token: &str, answer: Option<Report>) {
        let entry = Entry {
            incarnation: 0,
            tenure: self.wanted.tenure,
            phase: Phase::Answered,
            alive: false,
            may_restart: false,
            is_live: false,
            is_release: false,
            domain: None,
            stop: CancellationToken::new(),
            speed_limit: watch::Sender::default(),
            supply: watch::Sender::default(),
            encoded: None,
        };
        self.entries.insert(token.to_owned(), entry);
        if let Some(answer) = answer {
            self.context.metrics.count_answer(&answer);
            self.outbox.report(token, answer);
        }
    }

    fn on_message(&mut self, message: AttemptMessage) {
        let AttemptMessage { token, incarnation, event } = message;
        let Some(entry) = self.entries.get_mut(&token).filter(|entry| entry.incarnation == incarnation) else { return };
        let AttemptEvent::Answer(answer) = event else { return self.on_over(&token) };
        match *answer {
            answer if !answer.is_final() => {
                if entry.phase == Phase::Running {
                    if matches!(&answer, Report::Checkpoint { resume_point, .. } if !resume_point.is_empty()) {
                        self.checkpointed.retain(|known| *known != token);
                        self.checkpointed.truncate(CHECKPOINTED_MAX - 1);
                        self.checkpointed.push_front(token.clone());
                    }
                    // A client that has transferred everything connects again only for another token.
                    entry.may_restart &= !matches!(answer, Report::Peer { connected: true });
                    self.outbox.report(&token, answer);
                }
            }
            answer => {
                // A stopped attempt is answered only when it is over, so that the cluster never gets two different
                // answers. A result is always reported.
                if entry.phase == Phase::Running || answer.is_result() {
                    if !entry.is_release {
                        tracing::info!(token, answer = ?summary(&answer), "attempt finished");
                        if entry.phase != Phase::Answered {
                            self.context.metrics.count_answer(&answer);
                        }
                    }
                    entry.phase = Phase::Answered;
                    self.outbox.report(&token, answer);
                }
            }
        }
    }

    fn on_over(&mut self, token: &str) {
        let Some(entry) = self.entries.get_mut(token) else { return };
        entry.alive = false;
        // The order may have ended because its VM has.
        if entry.is_live
            && let Some(vms) = &self.vms
        {
            vms.paths.compare_now();
        }
        if let Some(set) = &self.wanted.assignments {
            let named = set.items.iter().any(|item| item.token == token);
            if !named {
                self.outbox.forget(token);
            }
            if !(named && entry.settle(token, &self.outbox)) {
                self.entries.remove(token);
                if named {
                    return self.reconcile();
                }
            }
        }
        self.drop_unused_domains();
    }
}

impl Drop for Entry {
    /// An attempt must not run untracked.
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Entry {
    /// Passes on what can change while the attempt runs: its speed limit and its extents.
    fn follow(&mut self, message: &wire::Assignment) {
        let speed_limit = read_speed_limit(message);
        self.speed_limit.send_if_modified(|old| std::mem::replace(old, speed_limit) != speed_limit);
        let Some(encoded) = self.encoded.as_mut().filter(|known| **known != message.encoded) else { return };
        *encoded = message.encoded.clone();
        match validation::decode_update(message) {
            Ok(assignment) => _ = self.supply.send_replace(supply_of(&assignment)),
            Err(error) => tracing::error!(token = message.token, %error, "ignoring an attempt's new extents"),
        }
    }

    /// Handles an ended attempt that is still assigned. Returns false if it may restart; otherwise makes sure that it
    /// has an answer.
    fn settle(&mut self, token: &str, outbox: &Outbox) -> bool {
        if self.phase == Phase::Answered {
            return true;
        }
        if self.may_restart {
            return false;
        }
        self.phase = Phase::Answered;
        outbox.report(token, Report::Stopped);
        true
    }
}

fn supply_of(assignment: &Assignment) -> Supply {
    let granted = assignment.order.domain().extents.as_deref().cloned().unwrap_or_default();
    Supply { extent_bytes: assignment.extent_bytes.unwrap_or_default(), granted }
}

/// A short form of an answer, for the log.
fn summary(answer: &Report) -> String {
    match answer {
        Report::Done { bytes, .. } => format!("done, {bytes} bytes"),
        Report::Live(result) => format!("done, {} bytes", result.bytes),
        Report::Refused(refusal) => format!("refused: {}", refusal.message),
        Report::Failed { message, .. } => format!("failed: {message}"),
        Report::Stopped => "stopped".to_owned(),
        _ => "done".to_owned(),
    }
}
