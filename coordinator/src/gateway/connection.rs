//! The event loop of one admitted worker. It sends the assignment set whenever that changes, answers keepalives once
//! the leader has acknowledged them, and proposes reports. It ends with the stream, the session or the member.

use super::admission::Admitted;
use super::admission::owns;
use super::delivery::deliver;
use super::domain_queue::DomainQueue;
use super::full_set::FullSet;
use super::hello::Abilities;
use super::lockspaces;
use super::lockspaces::LockspaceQueue;
use super::report_queue::PushResult;
use super::report_queue::ReportQueue;
use super::reports;
use super::reports::is_recorded;
use super::runs::RunQueue;
use super::wakeups::Wakeups;
use crate::background::certificates::revocations;
use crate::background::certificates::revocations_version;
use crate::consensus::core::Core;
use crate::consensus::core::Proposed;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::stream::StreamExt;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::IS_DEBUG_BUILD;
use sdm_proto::status::to_status;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1::GatewayMessage;
use sdm_proto::wire::internal::v1::KeepAlivePong;
use sdm_proto::wire::internal::v1::LibvirtStatus;
use sdm_proto::wire::internal::v1::Members;
use sdm_proto::wire::internal::v1::RunReply;
use sdm_proto::wire::internal::v1::SessionEnded;
use sdm_proto::wire::internal::v1::WorkerMessage;
use sdm_proto::wire::internal::v1::gateway_message::Message as Out;
use sdm_proto::wire::internal::v1::worker_message::Message as In;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::mpsc::OwnedPermit;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::Streaming;

/// The most pings of one worker that wait for the leader. A worker sends six per lease, and later pings supersede
/// earlier ones.
const PINGS_MAX: usize = 8;

/// Messages buffered for the worker. A set is built only when there is room, so it is always the latest.
const OUTGOING_MAX: usize = 4;

/// The connection is closed if the worker reads nothing for this long.
const SEND_WITHIN: Duration = limits::SESSION_TTL;

/// How long to retry the last reports and the session close after a goodbye. After that, the lease expires.
const GOODBYE_WITHIN: Duration = limits::SESSION_TTL;

/// Pings wait for the next multiple of this on the member's clock, so that all workers share few rounds to the leader.
const PING_BATCH_MS: u64 = 100;

/// How often the set is derived without a wake-up, so that a missed one cannot hold work back for long.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);

type Outgoing = Result<GatewayMessage, Status>;

/// The stream to the worker.
pub(super) type Stream = ReceiverStream<Outgoing>;

/// The result of a background operation.
enum Finished {
    Ping { sequence: u64, acknowledged: bool },
    Report { token: Token, answer: Result<Proposed, Refusal> },
    Domains(Result<Proposed, Refusal>),
    Lockspaces(Result<Proposed, Refusal>),
    Run(RunReply),
    Closed(Result<Proposed, Refusal>),
}

enum Event {
    Received(Option<WorkerMessage>),
    Broken(Status),
    Woken,
    Finished(Finished),
    SendPermit(OwnedPermit<Outgoing>),
    Close(&'static str),
}

pub(super) struct Connection {
    core: Core,
    worker: WorkerId,
    session: SessionRef,
    inbound: Streaming<WorkerMessage>,
    outgoing: mpsc::Sender<Outgoing>,
    wakeups: Wakeups,
    woken: watch::Receiver<()>,
    verify_at: Instant,
    underway: FuturesUnordered<BoxFuture<'static, Finished>>,
    reports: ReportQueue,
    pings: usize,
    domains: DomainQueue,
    /// Whether a proposal of domains, or of the introduction, is in flight.
    reporting_domains: bool,
    lockspaces: LockspaceQueue,
    runs: RunQueue,
    abilities: Abilities,
    /// What the cluster has yet to be told about the worker's process.
    introduction: VecDeque<Command>,
    /// Replies to send. They precede a changed set.
    answers: VecDeque<Out>,
    look_at_set: bool,
    /// The member addresses that were last sent to the worker.
    sent_members: Vec<String>,
    /// The version of the revocations that were last sent.
    sent_certificates: [[u64; 4]; 2],
    sent: Option<FullSet>,
    /// The set is resent even if unchanged, because the worker waits for one that includes its proposal. This member has
    /// applied a proposal when it has the answer.
    must_repeat: bool,
    /// The deadline for the worker to read. Set while a message is waiting.
    unread_until: Option<Instant>,
    /// Set when the worker sent its goodbye.
    goodbye: Option<Goodbye>,
}

/// A worker's graceful shutdown.
#[derive(Clone, Copy)]
struct Goodbye {
    until: Instant,
    /// The command that closes the session is in flight.
    closing: bool,
}

/// The end of the connection, with an optional last message for the worker.
struct Closed(Option<Box<Outgoing>>);

impl Connection {
    /// Starts the connection's task and returns the stream to the worker.
    pub(super) fn start(
        core: Core,
        wakeups: Wakeups,
        admitted: Admitted,
        abilities: Abilities,
        inbound: Streaming<WorkerMessage>,
    ) -> Stream {
        let (outgoing, stream) = mpsc::channel(OUTGOING_MAX);
        let mut woken = wakeups.subscribe(admitted.worker);
        // Entries applied since the admission count as changes.
        woken.mark_changed();
        let introduction = abilities.introduction(admitted.session, core.view().state.workers.get(&admitted.worker));
        let connection = Self {
            wakeups,
            woken,
            verify_at: Instant::now() + VERIFY_INTERVAL,
            core,
            worker: admitted.worker,
            session: admitted.session,
            inbound,
            outgoing,
            underway: FuturesUnordered::new(),
            reports: ReportQueue::default(),
            pings: 0,
            domains: DomainQueue::default(),
            reporting_domains: false,
            lockspaces: LockspaceQueue::default(),
            runs: RunQueue::default(),
            abilities,
            introduction,
            answers: VecDeque::from([Out::Welcome(admitted.welcome)]),
            look_at_set: true,
            sent_members: Vec::new(),
            sent_certificates: Default::default(),
            sent: None,
            must_repeat: false,
            unread_until: None,
            goodbye: None,
        };
        tokio::spawn(connection.run());
        ReceiverStream::new(stream)
    }

    async fn run(mut self) {
        loop {
            let event = self.next_event().await;
            if let Err(Closed(last_word)) = self.on_event(event) {
                self.core.inner.worker_hosts.set(self.worker, None);
                if let Some(last_word) = last_word {
                    // If the worker does not read the message, its lease expires.
                    let _ = self.outgoing.send_timeout(*last_word, SEND_WITHIN).await;
                }
                return;
            }
        }
    }

    async fn next_event(&mut self) -> Event {
        if let Some(Goodbye { until, .. }) = self.goodbye {
            return self.next_event_after_goodbye(until).await;
        }
        let to_send = self.look_at_set || !self.answers.is_empty();
        if !to_send {
            self.unread_until = None;
        }
        let unread_until = to_send.then(|| *self.unread_until.get_or_insert_with(|| Instant::now() + SEND_WITHIN));
        let unread = async {
            match unread_until {
                Some(until) => tokio::time::sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        let room = self.outgoing.clone().reserve_owned();
        tokio::select! {
            () = self.core.closing().cancelled() => Event::Close("the member is shutting down"),
            permit = room, if to_send => match permit {
                Ok(permit) => Event::SendPermit(permit),
                Err(_) => Event::Close("the worker closed the connection"),
            },
            () = unread => Event::Close("the worker stopped reading"),
            changed = self.woken.changed() => match changed {
                Ok(()) => Event::Woken,
                Err(_) => Event::Close("the member is shutting down"),
            },
            Some(finished) = self.underway.next() => Event::Finished(finished),
            heard = self.inbound.message() => match heard {
                Ok(message) => Event::Received(message),
                Err(status) => Event::Broken(status),
            },
        }
    }

    /// After a goodbye the worker sends nothing and may stop reading.
    async fn next_event_after_goodbye(&mut self, until: Instant) -> Event {
        tokio::select! {
            () = self.core.closing().cancelled() => Event::Close("the member is shutting down"),
            () = tokio::time::sleep_until(until) => Event::Close("timed out closing the session: no leader"),
            Some(finished) = self.underway.next() => Event::Finished(finished),
        }
    }

    fn on_event(&mut self, event: Event) -> Result<(), Closed> {
        match event {
            Event::SendPermit(permit) => {
                self.unread_until = None;
                self.send(permit);
            }
            Event::Woken => {
                if !owns(&self.core.view().state, self.worker, self.session) {
                    return Err(self.session_over("ended by the cluster"));
                }
                self.look_at_set = true;
            }
            Event::Finished(finished) => self.on_finished(finished)?,
            Event::Received(Some(WorkerMessage { message })) => self.on_message(message)?,
            Event::Received(None) => return Err(self.over("the worker closed the stream")),
            Event::Broken(status) => {
                tracing::debug!(worker = %self.worker, %status, "a worker's stream failed");
                return Err(Closed(None));
            }
            Event::Close(why) => return Err(self.over(why)),
        }
        self.begin_reports();
        self.begin_introduction();
        self.begin_domains();
        if let Some(delivery) = self.lockspaces.next_delivery(&self.core, self.worker, self.session) {
            self.underway.push(Box::pin(async move { Finished::Lockspaces(delivery.await) }));
        }
        // Unread replies must leave room for the answers to pings.
        if self.answers.len() < PINGS_MAX / 2
            && let Some(delivery) = self.runs.next_delivery(&self.core, self.session)
        {
            self.underway.push(Box::pin(async move { Finished::Run(delivery.await) }));
        }
        self.begin_closing();
        Ok(())
    }

    fn on_message(&mut self, message: Option<In>) -> Result<(), Closed> {
        match message {
            Some(In::KeepAlive(ping)) => {
                self.queue_libvirt(ping.host.as_ref().and_then(|host| host.libvirt.as_ref()));
                self.core.inner.worker_hosts.set(self.worker, ping.host);
                self.on_ping(ping.sequence);
                self.verify_set();
            }
            Some(In::Report(report)) => {
                let clock_ms = self.core.view().state.meta.clock_ms;
                let heard = reports::report(report, clock_ms).map_err(|error| self.invalid_report(&error))?;
                if self.reports.push(heard.token, heard.sequence, heard.report) == PushResult::Full {
                    tracing::warn!(worker = %self.worker, token = %heard.token, "the report queue is full; the worker will repeat this report");
                }
            }
            Some(In::Domains(domains)) => {
                for item in domains.items {
                    let report = reports::domain(item).map_err(|error| self.invalid_report(&error))?;
                    self.domains.push(self.worker, report);
                }
            }
            Some(In::Run(request)) => self.runs.push(request),
            Some(In::Lockspaces(message)) => {
                let reports = lockspaces::reports(message).map_err(|error| self.invalid_report(&error))?;
                self.lockspaces.push(reports);
            }
            Some(In::Hello(_)) => {
                let refusal =
                    Refusal::new(Class::Invalid, Reason::BadHello, "the worker sent a second hello in one session");
                return Err(Closed(Some(Box::new(Err(to_status(&refusal))))));
            }
            Some(In::Goodbye(_)) => {
                tracing::info!(worker = %self.worker, session = self.session.id, "a worker is shutting down");
                self.goodbye = Some(Goodbye { until: Instant::now() + GOODBYE_WITHIN, closing: false });
            }
            // A newer worker may send messages that this member does not know.
            None => {}
        }
        Ok(())
    }

    /// Each keepalive repeats the status, so one that is skipped here is not lost.
    fn queue_libvirt(&mut self, status: Option<&LibvirtStatus>) {
        if self.reporting_domains || !self.introduction.is_empty() {
            return;
        }
        if let Some(reading) = reports::changed_libvirt(&self.core.view().state, self.worker, status) {
            self.introduction.push_back(Command::ReportLibvirt { session: self.session, reading });
        }
    }

    fn on_ping(&mut self, sequence: u64) {
        if self.pings + self.answers.len() >= PINGS_MAX {
            return;
        }
        self.pings += 1;
        let core = self.core.clone();
        let session = self.session;
        self.underway.push(Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(PING_BATCH_MS - core.clock().now_ms() % PING_BATCH_MS)).await;
            let deadline = Instant::now() + limits::SESSION_TTL;
            let acknowledged = match core.keep_alive(vec![session], deadline).await {
                Ok(acknowledged) => acknowledged.contains(&session),
                Err(refusal) => {
                    tracing::debug!(session = session.id, %refusal, "a keepalive was not acknowledged");
                    false
                }
            };
            Finished::Ping { sequence, acknowledged }
        }));
    }

    /// Compares the set that was sent with one that is derived now, if that is due.
    fn verify_set(&mut self) {
        if self.look_at_set || Instant::now() < self.verify_at {
            return;
        }
        self.verify_at = Instant::now() + VERIFY_INTERVAL;
        let tracker = self.wakeups.latest();
        if self.woken.has_changed().unwrap_or(true) {
            return;
        }
        let set = tracker.set_of(self.worker, self.abilities.runs_vms);
        if self.sent.as_ref().is_some_and(|sent| sent.set != set) {
            let index = tracker.state().applied_index();
            tracing::error!(event = "wakeup_missed", worker = %self.worker, index, "a worker's assignments were outdated, and are sent now; this is a bug in sdm");
            if IS_DEBUG_BUILD {
                panic!("worker {} missed a wake-up by entry {index}", self.worker);
            }
            self.look_at_set = true;
        }
    }

    /// Proposes queued reports, except those that the state already shows. A worker repeats an attempt's progress and
    /// connection status every few seconds until the attempt leaves its set.
    fn begin_reports(&mut self) {
        while let Some((token, report)) = self.reports.next() {
            if is_recorded(&self.core.view().state, self.worker, token, &report) {
                self.reports.finished(token);
                continue;
            }
            let command = Command::ReportAttempt { session: self.session, token, report };
            let delivery = deliver(self.core.clone(), command);
            self.underway.push(Box::pin(async move { Finished::Report { token, answer: delivery.await } }));
        }
    }

    /// Introduces the worker as soon as the feature level allows it. Its domains wait for that, so that a new session
    /// gets no work that its process cannot do.
    fn begin_introduction(&mut self) {
        let is_due = |command: &Command| {
            !self.reporting_domains && self.core.view().state.meta.feature_level >= command.feature_level()
        };
        if !self.introduction.front().is_some_and(is_due) {
            return;
        }
        let Some(command) = self.introduction.pop_front() else { return };
        self.reporting_domains = true;
        let delivery = deliver(self.core.clone(), command);
        self.underway.push(Box::pin(async move { Finished::Domains(delivery.await) }));
    }

    /// Proposes the latest probe of each domain, one proposal at a time.
    fn begin_domains(&mut self) {
        if self.reporting_domains || self.domains.is_empty() {
            return;
        }
        let items = self.domains.take(&self.core.view().state, self.worker);
        if items.is_empty() {
            return;
        }
        self.reporting_domains = true;
        let delivery = deliver(self.core.clone(), Command::ReportDomains { session: self.session, items });
        self.underway.push(Box::pin(async move { Finished::Domains(delivery.await) }));
    }

    /// Closes the session once all reports from before the goodbye have been proposed.
    fn begin_closing(&mut self) {
        let reports_done = self.reports.is_empty() && self.runs.is_empty();
        let Some(goodbye) = self.goodbye.as_mut().filter(|goodbye| reports_done && !goodbye.closing) else { return };
        goodbye.closing = true;
        let delivery = deliver(self.core.clone(), Command::CloseSession(self.session));
        self.underway.push(Box::pin(async move { Finished::Closed(delivery.await) }));
    }

    fn on_finished(&mut self, finished: Finished) -> Result<(), Closed> {
        match finished {
            Finished::Ping { sequence, acknowledged } => {
                self.pings -= 1;
                if acknowledged {
                    self.answers.push_back(Out::KeepAlive(KeepAlivePong { sequence }));
                }
                Ok(())
            }
            Finished::Report { token, answer } => {
                self.reports.finished(token);
                self.on_answer(answer, Some(token))
            }
            Finished::Domains(answer) => {
                self.reporting_domains = false;
                self.on_answer(answer, None)
            }
            Finished::Lockspaces(answer) => {
                self.lockspaces.finished();
                self.on_answer(answer, None)
            }
            Finished::Run(reply) => {
                self.runs.finished();
                // The worker waits for a set that reflects its request, even if the request changed nothing.
                if reply.refused.is_none() {
                    self.must_repeat = true;
                    self.look_at_set = true;
                }
                self.answers.push_back(Out::Run(reply));
                Ok(())
            }
            Finished::Closed(Ok(_)) => Err(self.session_over("the worker shut down")),
            Finished::Closed(Err(refusal)) => {
                tracing::warn!(worker = %self.worker, %refusal, "failed to close a session; its lease will expire");
                Err(Closed(None))
            }
        }
    }

    fn on_answer(&mut self, answer: Result<Proposed, Refusal>, token: Option<Token>) -> Result<(), Closed> {
        let refusal = match answer {
            Ok(Proposed { reply: Reply::Refused(refusal), .. }) | Err(refusal) => refusal,
            Ok(_) => return Ok(()),
        };
        let token = token.map(|token| token.to_string()).unwrap_or_default();
        match refusal.reason.parse() {
            // Expected after a repeated report, or when the attempt was reassigned.
            Ok(Reason::AttemptClosed) => {
                tracing::debug!(event = "late_report_refused", worker = %self.worker, token, "refused a late report");
                self.must_repeat = true;
                self.look_at_set = true;
            }
            Ok(Reason::SessionExpired | Reason::NotAWorker) => return Err(self.session_over(refusal.message.as_str())),
            _ => tracing::error!(worker = %self.worker, token, %refusal, "a worker's report was refused"),
        }
        Ok(())
    }

    /// Sends the next message. The set is built now, from the latest view.
    fn send(&mut self, permit: OwnedPermit<Outgoing>) {
        if let Some(answer) = self.answers.pop_front() {
            permit.send(Ok(GatewayMessage { message: Some(answer) }));
            return;
        }
        let tracker = self.wakeups.latest();
        let state = tracker.state();
        // Member rows change at each start, but addresses rarely do.
        if !state.members.values().map(|member| &member.address).eq(&self.sent_members) {
            self.sent_members = state.members.values().map(|member| member.address.clone()).collect();
            let message = Out::Members(Members { addresses: self.sent_members.clone() });
            permit.send(Ok(GatewayMessage { message: Some(message) }));
            return;
        }
        let certificates = revocations_version(state);
        if std::mem::replace(&mut self.sent_certificates, certificates) != certificates {
            let message = Out::Revocations(revocations(state));
            permit.send(Ok(GatewayMessage { message: Some(message) }));
            return;
        }
        self.look_at_set = false;
        let mut set = FullSet::new(tracker.set_of(self.worker, self.abilities.runs_vms));
        let must_repeat = std::mem::take(&mut self.must_repeat);
        if !must_repeat && self.sent.as_ref() == Some(&set) {
            return;
        }
        let message = set.message(state, self.worker, self.abilities.encoded_orders, self.sent.as_ref());
        tracing::debug!(worker = %self.worker, index = message.applied_index, items = message.items.len(), "sending assignments");
        self.look_at_set = !set.is_complete;
        self.sent = Some(set);
        permit.send(Ok(GatewayMessage { message: Some(Out::Assignments(message)) }));
    }

    fn over(&self, why: &str) -> Closed {
        tracing::info!(worker = %self.worker, session = self.session.id, why, "a worker's connection ended");
        Closed(None)
    }

    fn session_over(&self, why: &str) -> Closed {
        tracing::info!(worker = %self.worker, session = self.session.id, why, "a worker's session ended");
        let message = Out::SessionEnded(SessionEnded { message: format!("session {}: {why}", self.session.id) });
        Closed(Some(Box::new(Ok(GatewayMessage { message: Some(message) }))))
    }

    fn invalid_report(&self, error: &reports::BadReport) -> Closed {
        tracing::error!(worker = %self.worker, %error, "a worker sent an invalid report");
        let refusal = Refusal::new(Class::Invalid, Reason::BadReport, error.to_string())
            .hint("run the same sdm release on workers and members");
        Closed(Some(Box::new(Err(to_status(&refusal)))))
    }
}
