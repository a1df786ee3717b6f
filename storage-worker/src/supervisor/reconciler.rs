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
use crate::convert::allowed_paths::AllowedPaths;
use crate::convert::assignment::AssignmentReader;
use crate::convert::report;
use crate::convert::task::Task;
use crate::gateway::DesiredState;
use crate::gateway::Outbox;
use crate::gateway::SessionFacts;
use crate::order::DomainRoot;
use crate::order::Order;
use crate::order::Pace;
use crate::runs::Claim;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::report::Outcome as Answer;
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
    /// The domain whose process the attempt may use.
    domain: Option<Uuid>,
    stop: CancellationToken,
    pace: watch::Sender<Pace>,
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
        tokio::select! {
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
            self.domains.values().for_each(|(_, process)| process.kill());
        }
        self.drop_absent(&items, wanted.tenure);
        self.apply_links(&wanted);
        if let (Some(facts), Some(set)) = (&wanted.session, &wanted.assignments) {
            self.reconcile_domains(facts, &set.domains);
            for assignment in items.into_values() {
                let pace = Pace { paused: assignment.paused, bytes_per_second: assignment.bytes_per_second };
                match self.entries.get(&assignment.token) {
                    // An attempt that is being stopped must not run on for a moment.
                    Some(entry) if entry.stop.is_cancelled() => {}
                    Some(entry) => _ = entry.pace.send_if_modified(|old| std::mem::replace(old, pace) != pace),
                    None => self.start(facts, assignment, pace),
                }
            }
        }
        self.drop_unused_domains();
    }

    /// Runs before any attempt of the same assignments starts.
    fn apply_links(&mut self, wanted: &DesiredState) {
        let Some(mut vms) = self.vms.take() else { return };
        match (&wanted.session, &wanted.assignments) {
            (Some(facts), Some(set)) => vms.paths.apply(facts, set, |root| self.domain(root)),
            _ => vms.paths.go_offline(self.context.clock.now_ms()),
        }
        self.vms = Some(vms);
    }

    /// Stops attempts that are no longer assigned, and settles those that have ended.
    fn drop_absent(&mut self, items: &BTreeMap<&str, &wire::Assignment>, tenure: u64) {
        let outbox = &self.outbox;
        // Without a valid set (the lease expired), everything stops, but nothing is forgotten: the next set may name it
        // again.
        let asked = self.wanted.assignments.is_some();
        self.entries.retain(|token, entry| {
            let item = items.get(token.as_str());
            let (named, stopped) = (item.is_some(), item.is_some_and(|item| item.stop));
            if !named || (stopped || entry.tenure != tenure) && entry.phase == Phase::Running {
                entry.stop.cancel();
                if entry.phase == Phase::Running {
                    entry.phase = Phase::Stopping;
                }
            }
            if asked && !named {
                outbox.forget(token);
            }
            if entry.alive || !asked {
                return true;
            }
            named && entry.settle(token, outbox)
        });
    }

    /// Probes the domains that the set names, beneath this worker's prefixes.
    fn reconcile_domains(&mut self, facts: &Arc<SessionFacts>, targets: &[wire::DomainTarget]) {
        let reader = AssignmentReader { facts, now_s: 0 };
        let mut probed = BTreeSet::new();
        for target in targets {
            match reader.root(target) {
                Ok(root) if self.reach.covers(&root.path) => {
                    probed.insert(root.domain);
                    self.domain(root).probe(true);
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
            Some((of, process)) if *of == root => process.clone(),
            _ => {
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

    fn start(&mut self, facts: &Arc<SessionFacts>, assignment: &wire::Assignment, pace: Pace) {
        if assignment.stop || self.checkpointed.contains(&assignment.token) {
            // The attempt does not run here: its process has ended, possibly with the previous supervisor.
            return self.answer_immediately(&assignment.token, Answer::Stopped(wire::Stopped {}));
        }
        if let Some(wire::assignment::Order::Noop(_)) = &assignment.order {
            // It touches no storage, so no process is needed.
            return self.answer_immediately(&assignment.token, Answer::Done(wire::Done::default()));
        }
        if let Some(wire::assignment::Order::Live(order)) = &assignment.order
            && let Some(failure) = self.vms.as_ref().and_then(|vms| vms.paths.failure_for(order))
        {
            return self.answer_immediately(&assignment.token, report::refused(failure));
        }
        let now_s = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let read = AssignmentReader { facts, now_s }.task(assignment);
        let task = match read {
            Ok(task) => task,
            Err(error) => {
                tracing::error!(token = assignment.token, %error, "cannot parse an assignment");
                // Report a failure, not a refusal: another worker may be newer, and the next attempt tries that one
                // first.
                let message = format!("worker {} ({}): {error}", self.context.name, env!("CARGO_PKG_VERSION"));
                let hint = "upgrade this worker; upgrade workers before members";
                let answer = report::failed(Reason::AssignmentUnreadable, message, hint);
                return self.answer_immediately(&assignment.token, answer);
            }
        };
        if let Some(path) = task.paths().into_iter().find(|path| !self.reach.covers(path)) {
            let message = format!("{} is not under any of this worker's --reach prefixes", path.display());
            let refusal =
                Refusal::new(Class::Unavailable, Reason::OutOfReach, message).hint("check the worker's --reach option");
            return self.answer_immediately(&assignment.token, report::refused(refusal));
        }
        tracing::info!(
            token = task.token,
            txn = assignment.transaction_id,
            attempt = task.attempt,
            domain = %task.order.domain().domain,
            "starting an attempt"
        );
        self.spawn(task, pace);
    }

    fn spawn(&mut self, task: Task, pace: Pace) {
        let domain = self.domain(task.order.domain().clone());
        self.incarnations += 1;
        let entry = Entry {
            incarnation: self.incarnations,
            tenure: self.wanted.tenure,
            phase: Phase::Running,
            alive: true,
            may_restart: task.may_restart(),
            is_live: matches!(task.order, Order::Live(_)),
            domain: Some(task.order.domain().domain),
            stop: CancellationToken::new(),
            pace: watch::Sender::new(pace),
        };
        let attempt = Attempt {
            context: self.context.clone(),
            incarnation: entry.incarnation,
            stop: entry.stop.clone(),
            pace: entry.pace.subscribe(),
            messages: self.message_sender.clone(),
            task,
        };
        self.entries.insert(attempt.task.token.clone(), entry);
        tokio::spawn(attempt.run(domain));
    }

    /// An answer without an attempt.
    fn answer_immediately(&mut self, token: &str, answer: Answer) {
        let entry = Entry {
            incarnation: 0,
            tenure: self.wanted.tenure,
            phase: Phase::Answered,
            alive: false,
            may_restart: false,
            is_live: false,
            domain: None,
            stop: CancellationToken::new(),
            pace: watch::Sender::default(),
        };
        self.entries.insert(token.to_owned(), entry);
        self.context.metrics.count_answer(&answer);
        self.outbox.report(token, answer);
    }

    fn on_message(&mut self, message: AttemptMessage) {
        let AttemptMessage { token, incarnation, event } = message;
        let Some(entry) = self.entries.get_mut(&token).filter(|entry| entry.incarnation == incarnation) else { return };
        let AttemptEvent::Answer(answer) = event else { return self.on_over(&token) };
        match *answer {
            answer @ (Answer::Checkpoint(_) | Answer::Sender(_)) => {
                if entry.phase == Phase::Running {
                    if matches!(&answer, Answer::Checkpoint(checkpoint) if !checkpoint.resume_point.is_empty()) {
                        self.checkpointed.retain(|known| *known != token);
                        self.checkpointed.truncate(CHECKPOINTED_MAX - 1);
                        self.checkpointed.push_front(token.clone());
                    }
                    self.outbox.report(&token, answer);
                }
            }
            answer => {
                // A stopped attempt is answered only when it is over, so that the cluster never gets two different
                // answers. `Done` is always reported.
                if entry.phase == Phase::Running || matches!(answer, Answer::Done(_)) {
                    tracing::info!(token, answer = ?summary(&answer), "attempt finished");
                    if entry.phase != Phase::Answered {
                        self.context.metrics.count_answer(&answer);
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
        if let Some(vms) = self.vms.as_ref().filter(|_| entry.is_live) {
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
        outbox.report(token, Answer::Stopped(wire::Stopped {}));
        true
    }
}

/// A short form of an answer, for the log.
fn summary(answer: &Answer) -> String {
    match answer {
        Answer::Done(done) => format!("done, {} bytes", done.bytes),
        Answer::Refused(refusal) => format!("refused: {}", refusal.message),
        Answer::Failed(failed) => format!("failed: {}", failed.message),
        Answer::Stopped(_) => "stopped".to_owned(),
        Answer::Checkpoint(_) | Answer::Sender(_) => "running".to_owned(),
    }
}
