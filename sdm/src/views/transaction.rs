//! Table and JSON forms of a transaction.

use super::AttachmentView;
use super::BlockerView;
use super::job::ThrottleView;
use super::list::Row;
use super::sanlock::StorageLeaseView;
use crate::output::or_dash;
use crate::output::utc_text;
use sdm_proto::human::hex;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Clone, Serialize)]
pub struct TransactionView {
    /// Its id: the id of the request that began it.
    pub id: String,
    /// domain-create, disk-move ...
    pub kind: String,
    pub summary: String,
    pub initiator: String,
    /// The reason given by the user.
    pub reason: String,
    /// waiting, running, committed, aborted or refused.
    pub phase: String,
    /// Why it is in that phase.
    pub phase_reason: String,
    /// Cluster clock, milliseconds; 0 if unset, as are `finished_ms`, `deadline_ms` and `retry_at_ms`.
    pub began_ms: u64,
    /// Wall clock of the member that took the request, milliseconds since 1970; 0 when not known.
    pub began_unix_ms: u64,
    /// The same in UTC, RFC 3339 to seconds; null when not known.
    pub began_at: Option<String>,
    /// Log index of the entry that began it; 0 from a member of the first release.
    pub began_index: u64,
    pub finished_ms: u64,
    pub deadline_ms: u64,
    pub retry_at_ms: u64,
    /// What failed last; empty otherwise.
    pub last_error: String,
    pub objects: Vec<String>,
    pub locks: Vec<String>,
    pub attempt: Option<AttemptView>,
    pub attempts: u32,
    /// Set when it was refused or aborted.
    pub refusal: Option<RefusalView>,
    /// Set when it committed.
    pub outcome: Option<OutcomeView>,
    /// The endpoint of an import or export stream, while it is open.
    pub transfer: Option<TransferView>,
    /// What happened, oldest first; empty in lists.
    pub history: Vec<EventView>,
    /// Log index of the last change.
    pub revision: u64,
    /// The job that moves its data; null when none.
    pub job_id: Option<String>,
    /// Who must act next, and by when; null once the transaction has finished.
    pub standing: Option<StandingView>,
    /// The token of the client lock that it runs under; null if it takes its own locks.
    pub under_token: Option<String>,
    /// Null unless its job is paused or a rate limit applies.
    pub throttle: Option<ThrottleView>,
    /// Null unless a worker may write in place under a sanlock lease.
    pub lease: Option<StorageLeaseView>,
}

/// The current state and next action of an open transaction.
#[derive(Clone, Serialize)]
pub struct StandingView {
    /// waiting_for_locks, unassigned, retrying, waiting_for_peer, queued, running, paused, pinned or fencing.
    pub state: String,
    owner_kind: String,
    owner: String,
    deadline_ms: u64,
    at_deadline: String,
    next_retry_ms: u64,
    attempt: u32,
    attempts_max: u32,
    last_error: String,
    waits_for: Vec<BlockerView>,
    /// What would end this state.
    pub awaits: String,
    /// Commands that an operator can run instead of waiting for the deadline.
    pub next_commands: Vec<String>,
}

impl From<v1::Standing> for StandingView {
    fn from(standing: v1::Standing) -> Self {
        Self {
            state: standing.state,
            owner_kind: standing.owner_kind,
            owner: standing.owner,
            deadline_ms: standing.deadline_ms,
            at_deadline: standing.at_deadline,
            next_retry_ms: standing.next_retry_ms,
            attempt: standing.attempt,
            attempts_max: standing.attempts_max,
            last_error: standing.last_error,
            waits_for: standing.waits_for.into_iter().map(BlockerView::from).collect(),
            awaits: standing.awaits,
            next_commands: standing.next_commands,
        }
    }
}

impl StandingView {
    /// The state, owner and attempt in one line.
    pub(super) fn summary(&self) -> String {
        let who = match (self.owner_kind.as_str(), self.owner.as_str()) {
            ("nobody", _) | (_, "") => self.owner_kind.clone(),
            (kind, owner) => format!("{kind} {owner}"),
        };
        let attempt = match self.attempt {
            0 => String::new(),
            // A stage that needs a result is retried beyond the limit.
            attempt if attempt > self.attempts_max => format!(", attempt {attempt}"),
            attempt => format!(", attempt {attempt} of {}", self.attempts_max),
        };
        format!("{}   owner: {who}{attempt}", self.state)
    }
}

/// One attempt of a step or job.
#[derive(Clone, Serialize)]
pub struct AttemptView {
    pub(super) token: String,
    pub(super) number: u32,
    pub(super) worker_id: String,
    pub(super) worker: String,
    pub(super) source_worker: Option<String>,
    pub(super) assigned_ms: u64,
    pub(super) checkpoint_bytes: u64,
    pub(super) total_bytes: u64,
}

#[derive(Clone, Serialize)]
pub struct RefusalView {
    pub(super) class: String,
    pub reason: String,
    pub message: String,
    pub(super) hint: String,
    pub(super) blockers: Vec<BlockerView>,
}

#[derive(Clone, Serialize)]
pub struct OutcomeView {
    /// This and the other ids are null if they do not apply.
    pub domain_id: Option<String>,
    pub disk_id: Option<String>,
    pub placement_id: Option<String>,
    pub volume_ids: Vec<String>,
    pub bytes: u64,
    pub blake3: Option<String>,
    pub digest: Option<String>,
    /// Token of the attachment that was granted or removed.
    pub attachment: Option<String>,
    /// The worker whose state changed.
    pub worker_id: Option<String>,
    /// The trash item from which a deleted disk can be restored.
    pub trash_id: Option<String>,
    /// How long the disk can be restored; 0 if it cannot.
    pub kept_ms: u64,
    /// The format of an exported image.
    pub format: Option<String>,
    /// For a snapshot of a running VM: whether the guest's file systems were frozen.
    pub frozen: Option<bool>,
    /// Set if that freeze or its thaw failed or was slow.
    pub warning: Option<String>,
}

/// Ticket for a byte stream.
#[derive(Clone, Serialize)]
pub struct TransferView {
    address: String,
    ticket: String,
    token: String,
    volume_id: String,
}

#[derive(Clone, Serialize)]
pub struct EventView {
    /// Cluster clock, milliseconds.
    pub at_ms: u64,
    pub index: u64,
    pub text: String,
}

fn some(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

impl From<v1::Transaction> for TransactionView {
    fn from(txn: v1::Transaction) -> Self {
        Self {
            id: txn.id,
            kind: txn.kind,
            summary: txn.summary,
            initiator: txn.initiator,
            reason: txn.reason,
            phase: txn.phase,
            phase_reason: txn.phase_reason,
            began_ms: txn.began_ms,
            began_unix_ms: txn.began_unix_ms,
            began_at: Some(txn.began_unix_ms).filter(|ms| *ms > 0).map(utc_text),
            began_index: txn.began_index,
            finished_ms: txn.finished_ms,
            deadline_ms: txn.deadline_ms,
            retry_at_ms: txn.retry_at_ms,
            last_error: txn.last_error,
            objects: txn.objects,
            locks: txn.locks,
            attempt: txn.attempt.map(AttemptView::from),
            attempts: txn.attempts,
            refusal: txn.refusal.map(RefusalView::from),
            outcome: txn.outcome.map(OutcomeView::from),
            transfer: txn.transfer.map(TransferView::from),
            history: txn.history.into_iter().map(EventView::from).collect(),
            standing: txn.standing.map(StandingView::from),
            under_token: some(txn.under_token),
            throttle: txn.throttle.map(ThrottleView::from),
            lease: txn.lease.map(StorageLeaseView::from),
            revision: txn.revision,
            job_id: some(txn.job_id),
        }
    }
}

impl From<v1::Attempt> for AttemptView {
    fn from(attempt: v1::Attempt) -> Self {
        Self {
            token: attempt.token,
            number: attempt.number,
            worker_id: attempt.worker_id,
            worker: attempt.worker,
            source_worker: some(attempt.source_worker),
            assigned_ms: attempt.assigned_ms,
            checkpoint_bytes: attempt.checkpoint_bytes,
            total_bytes: attempt.total_bytes,
        }
    }
}

impl From<v1::Refusal> for RefusalView {
    fn from(refusal: v1::Refusal) -> Self {
        Self {
            class: refusal.class,
            reason: refusal.reason,
            message: refusal.message,
            hint: refusal.hint,
            blockers: refusal.blockers.into_iter().map(BlockerView::from).collect(),
        }
    }
}

impl From<v1::Outcome> for OutcomeView {
    fn from(outcome: v1::Outcome) -> Self {
        Self {
            domain_id: some(outcome.domain_id),
            disk_id: some(outcome.disk_id),
            placement_id: some(outcome.placement_id),
            volume_ids: outcome.volume_ids,
            bytes: outcome.bytes,
            blake3: some(outcome.blake3),
            digest: some(outcome.digest),
            frozen: outcome.frozen,
            warning: some(outcome.warning),
            trash_id: some(outcome.trash_id),
            kept_ms: outcome.kept_ms,
            format: some(outcome.format),
            attachment: outcome.attachment.map(AttachmentView::token_text),
            worker_id: some(outcome.worker_id),
        }
    }
}

impl From<v1::Transfer> for TransferView {
    fn from(transfer: v1::Transfer) -> Self {
        let v1::Transfer { address, ticket, token, volume_id } = transfer;
        Self { address, ticket: hex(&ticket), token, volume_id }
    }
}

impl From<v1::Event> for EventView {
    fn from(event: v1::Event) -> Self {
        let v1::Event { at_ms, index, text } = event;
        Self { at_ms, index, text }
    }
}

impl TransactionView {
    /// The summary, or the objects if the request was refused before it got a summary.
    pub(super) fn what(&self) -> String {
        if self.summary.is_empty() { or_dash(&self.objects.join(" ")) } else { self.summary.clone() }
    }
}

impl TransactionView {
    /// The suffix that names the transaction in a result line.
    #[must_use]
    pub fn mark(&self) -> String {
        format!("   txn {}", self.id)
    }

    /// The message of a command that did not wait; `None` if the transaction has committed.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        let is_open = self.phase != "committed";
        is_open.then(|| format!("transaction {} is {}; check it with: sdm txn show {0}\n", self.id, self.phase))
    }
}

impl Row for TransactionView {
    const HEADINGS: &'static [&'static str] =
        &["TXN", "KIND", "STARTED", "PHASE", "SUMMARY", "BY", "REASON", "DETAILS"];
    const EMPTY_TEXT: &'static str = "No transactions found.";

    fn cells(&self) -> Vec<String> {
        let why = match &self.refusal {
            Some(refusal) => format!("[{}] {}", refusal.reason, refusal.message),
            None if self.last_error.is_empty() => self.phase_reason.clone(),
            None => format!("{}; last error: {}", self.phase_reason, self.last_error),
        };
        vec![
            self.id.clone(),
            self.kind.clone(),
            or_dash(self.began_at.as_deref().unwrap_or_default()),
            self.phase.clone(),
            self.what(),
            or_dash(&self.initiator),
            or_dash(&self.reason),
            why,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_beyond_the_limit_is_shown_without_it() {
        let shown =
            |attempt| StandingView::from(v1::Standing { attempt, attempts_max: 6, ..Default::default() }).summary();
        assert!(shown(6).ends_with(", attempt 6 of 6"));
        assert!(shown(9).ends_with(", attempt 9"));
    }
}
