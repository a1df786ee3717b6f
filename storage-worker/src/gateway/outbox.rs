//! The reports, domain states and lockspace states to send to the cluster. Only the newest of each kind is kept. A final report is
//! repeated until an assignment set no longer names its token, and a request about a run until it has a reply.

use super::libvirt_status::LibvirtReadings;
use sdm_proto::legacy;
use sdm_proto::order::wire;
use sdm_proto::report::Report;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::DomainReport;
use sdm_proto::wire::internal::v1::DomainReports;
use sdm_proto::wire::internal::v1::LockspaceReport;
use sdm_proto::wire::internal::v1::LockspaceReports;
use sdm_proto::wire::internal::v1::RunReply;
use sdm_proto::wire::internal::v1::RunRequest;
use sdm_proto::wire::internal::v1::WorkerMessage;
use sdm_proto::wire::internal::v1::run_request::Request;
use sdm_proto::wire::internal::v1::worker_message::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::sync::Notify;
use tokio::sync::oneshot;

/// The repeat interval for reports, which can be lost when a member or the leader fails.
const REPEAT_MS: u64 = 2_000;

/// Intermediate states are repeated less often, because nothing waits for them, unless they ask for extents.
const REPEAT_STATE_MS: u64 = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    Checkpoint,
    Sender,
    Final,
}

fn slot_of(report: &Report) -> Slot {
    match report {
        _ if report.is_final() => Slot::Final,
        Report::Peer { .. } => Slot::Sender,
        _ => Slot::Checkpoint,
    }
}

#[derive(Debug)]
struct Pending {
    report: Report,
    sequence: u64,
    sent_ms: Option<u64>,
}

impl Pending {
    fn due_ms(&self, slot: Slot) -> u64 {
        let asks = matches!(&self.report, Report::Checkpoint { wanted, .. } if !wanted.is_empty());
        let repeat = if slot == Slot::Final || asks { REPEAT_MS } else { REPEAT_STATE_MS };
        self.sent_ms.map_or(0, |sent| sent + repeat)
    }

    /// It is encoded only now, because the next member may be of another release.
    fn message(&self, token: &str, encoded_orders: bool) -> v1::Report {
        let empty = v1::Report { token: token.to_owned(), sequence: self.sequence, ..Default::default() };
        if encoded_orders {
            v1::Report { encoded: wire::report(&self.report), ..empty }
        } else {
            v1::Report { outcome: Some(legacy::report(&self.report)), ..empty }
        }
    }
}

#[derive(Debug)]
struct Question {
    request: RunRequest,
    due_ms: u64,
    reply: oneshot::Sender<RunReply>,
}

#[derive(Debug, Default)]
struct Content {
    sequence: u64,
    reports: BTreeMap<(String, Slot), Pending>,
    domains: BTreeMap<String, DomainReport>,
    domains_to_send: BTreeMap<String, ()>,
    /// The assigned lockspaces by domain, each with its state once that is known.
    lockspaces: BTreeMap<String, Option<LockspaceReport>>,
    lockspaces_are_due: bool,
    /// There is one at a time, because the state remembers only a session's last request.
    question: Option<Question>,
    libvirt: LibvirtReadings,
}

impl Content {
    fn forget(&mut self, token: &str) {
        for slot in [Slot::Checkpoint, Slot::Sender, Slot::Final] {
            self.reports.remove(&(token.to_owned(), slot));
        }
    }
}

/// The shared outbox: the supervisor fills it, the gateway empties it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outbox {
    content: Arc<Mutex<Content>>,
    filled: Arc<Notify>,
}

impl Outbox {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a report. A final report replaces all earlier ones for the token.
    pub(crate) fn report(&self, token: &str, report: Report) {
        let mut content = self.content();
        content.sequence += 1;
        let slot = slot_of(&report);
        if slot == Slot::Final {
            content.forget(token);
        }
        let pending = Pending { report, sequence: content.sequence, sent_ms: None };
        content.reports.insert((token.to_owned(), slot), pending);
        drop(content);
        self.filled.notify_one();
    }

    /// The cluster no longer asks about this token.
    pub(crate) fn forget(&self, token: &str) {
        self.content().forget(token);
    }

    /// Queues a domain's state.
    pub(crate) fn domain(&self, report: DomainReport) {
        let mut content = self.content();
        content.sequence += 1;
        let report = DomainReport { sequence: content.sequence, ..report };
        content.domains_to_send.insert(report.domain_id.clone(), ());
        content.domains.insert(report.domain_id.clone(), report);
        drop(content);
        self.filled.notify_one();
    }

    /// Drops the state of a domain that is no longer probed.
    pub(crate) fn forget_domain(&self, domain_id: &str) {
        let mut content = self.content();
        content.domains.remove(domain_id);
        content.domains_to_send.remove(domain_id);
    }

    /// Records the result of a regular call of libvirt. The keepalives carry it.
    pub(crate) fn libvirt_called(&self, error: Option<String>, now_ms: u64) {
        self.content().libvirt.observe(error, now_ms);
    }

    pub(super) fn libvirt_status(&self, now_ms: u64) -> Option<v1::LibvirtStatus> {
        self.content().libvirt.status(now_ms)
    }

    /// Sets the domains whose lockspaces are reported.
    pub(crate) fn assign_lockspaces(&self, domain_ids: Vec<String>) {
        let mut content = self.content();
        let mut old = std::mem::take(&mut content.lockspaces);
        content.lockspaces = domain_ids.into_iter().map(|id| (id.clone(), old.remove(&id).flatten())).collect();
        if !old.is_empty() {
            content.lockspaces_are_due = true;
            self.filled.notify_one();
        }
    }

    /// Updates an assigned lockspace's state. It is sent, and the result is true, if more than a countdown has changed.
    pub(crate) fn lockspace(&self, report: LockspaceReport) -> bool {
        let without_countdowns = |mut report: LockspaceReport| {
            for host in &mut report.hosts {
                host.dead_in_ms = 0;
            }
            report
        };
        let mut content = self.content();
        let Some(known) = content.lockspaces.get_mut(&report.domain_id) else { return false };
        let has_changed = known.replace(report.clone()).map(without_countdowns) != Some(without_countdowns(report));
        if has_changed {
            content.lockspaces_are_due = true;
            self.filled.notify_one();
        }
        has_changed
    }

    /// Sends a request to any member, in any session, until it has a reply or the receiver is dropped. It replaces an
    /// earlier request.
    pub(crate) fn ask(&self, request: Request) -> oneshot::Receiver<RunReply> {
        let (reply, replied) = oneshot::channel();
        let mut content = self.content();
        content.sequence += 1;
        let request = RunRequest { sequence: content.sequence, request: Some(request) };
        content.question = Some(Question { request, due_ms: 0, reply });
        self.filled.notify_one();
        replied
    }

    pub(super) fn on_reply(&self, reply: RunReply) {
        if let Some(question) = self.content().question.take_if(|question| question.request.sequence == reply.sequence)
        {
            let _ = question.reply.send(reply);
        }
    }

    /// Marks everything as unsent, after a switch to another member.
    pub(super) fn rewind(&self) {
        let mut content = self.content();
        for pending in content.reports.values_mut() {
            pending.sent_ms = None;
        }
        content.domains_to_send = content.domains.keys().map(|id| (id.clone(), ())).collect();
        content.lockspaces_are_due |= !content.lockspaces.is_empty();
        if let Some(question) = &mut content.question {
            question.due_ms = 0;
        }
    }

    /// Returns up to `limit` messages that are due.
    pub(super) fn due(&self, now_ms: u64, limit: usize, encoded_orders: bool) -> Vec<WorkerMessage> {
        let mut content = self.content();
        let mut messages = Vec::new();
        if limit > 0 && !content.domains_to_send.is_empty() {
            let ids = std::mem::take(&mut content.domains_to_send);
            let items = ids.into_keys().filter_map(|id| content.domains.get(&id).cloned()).collect();
            messages.push(WorkerMessage { message: Some(Message::Domains(DomainReports { items })) });
        }
        if messages.len() < limit && std::mem::take(&mut content.lockspaces_are_due) {
            content.sequence += 1;
            let items = content.lockspaces.values().flatten().cloned().collect();
            let reports = LockspaceReports { sequence: content.sequence, items };
            messages.push(WorkerMessage { message: Some(Message::Lockspaces(reports)) });
        }
        content.question.take_if(|question| question.reply.is_closed());
        if let Some(question) =
            content.question.as_mut().filter(|question| question.due_ms <= now_ms && messages.len() < limit)
        {
            question.due_ms = now_ms + REPEAT_MS;
            messages.push(WorkerMessage { message: Some(Message::Run(question.request.clone())) });
        }
        for ((token, slot), pending) in &mut content.reports {
            if messages.len() >= limit {
                break;
            }
            if pending.due_ms(*slot) <= now_ms {
                pending.sent_ms = Some(now_ms);
                messages.push(WorkerMessage { message: Some(Message::Report(pending.message(token, encoded_orders))) });
            }
        }
        messages
    }

    /// When the next repetition is due.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let content = self.content();
        let reports = content.reports.iter().map(|((_, slot), pending)| pending.due_ms(*slot));
        reports.chain(content.question.as_ref().map(|question| question.due_ms)).min()
    }

    /// Completes when something was queued since the last call completed.
    pub(super) async fn filled(&self) {
        self.filled.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequences(outbox: &Outbox, now_ms: u64) -> Vec<u64> {
        let messages = outbox.due(now_ms, 100, true);
        messages
            .into_iter()
            .filter_map(|message| match message.message {
                Some(Message::Report(report)) => Some(report.sequence),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn final_report_is_resent_with_same_sequence_until_forgotten() {
        let outbox = Outbox::default();
        outbox.report(
            "1-2-3",
            Report::Checkpoint {
                durable_bytes: 7,
                resume_point: Vec::new(),
                allocated_bytes: None,
                wanted: Vec::new(),
            },
        );
        outbox.report("1-2-3", Report::Stopped);
        assert_eq!(sequences(&outbox, 100), [2]);
        assert!(sequences(&outbox, 101).is_empty());
        assert_eq!(outbox.next_due_ms(), Some(100 + REPEAT_MS));
        assert_eq!(sequences(&outbox, 100 + REPEAT_MS), [2]);
        outbox.forget("1-2-3");
        assert!(sequences(&outbox, 1_000_000).is_empty());
    }

    #[test]
    fn run_request_is_resent_until_it_is_answered_or_abandoned() {
        let outbox = Outbox::default();
        let abandoned = outbox.ask(Request::End(Default::default()));
        assert_eq!([0, 1, REPEAT_MS].map(|now_ms| outbox.due(now_ms, 100, true).len()), [1, 0, 1]);
        drop(abandoned);
        assert!(outbox.due(2 * REPEAT_MS, 100, true).is_empty());
        let mut pending_reply = outbox.ask(Request::End(Default::default()));
        let sent = outbox.due(0, 100, true);
        outbox.rewind();
        assert_eq!(outbox.due(0, 100, true), sent);
        outbox.on_reply(RunReply { sequence: 1, ..RunReply::default() });
        assert!(pending_reply.try_recv().is_err());
        outbox.on_reply(RunReply { sequence: 2, ..RunReply::default() });
        assert!(pending_reply.try_recv().is_ok() && outbox.next_due_ms().is_none());
    }

    #[test]
    fn all_reports_are_resent_to_a_new_member() {
        let outbox = Outbox::default();
        outbox.report("1-2-3", Report::Stopped);
        outbox.domain(DomainReport { domain_id: "d".into(), ..DomainReport::default() });
        assert_eq!(outbox.due(0, 100, true).len(), 2);
        assert_eq!(outbox.due(0, 100, true).len(), 0);
        outbox.rewind();
        assert_eq!(outbox.due(0, 100, true).len(), 2);
    }
}
