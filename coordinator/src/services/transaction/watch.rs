//! Streams one transaction: its row after each change, and live progress while its job runs. The watch wakes on the
//! transaction's own rows and never polls, so changes to its blockers may be reported a few seconds late. When idle, it
//! proves with a linearizable read that this member still has a majority. If that fails, the stream ends and the client
//! resumes on another member.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::ownership;
use crate::request::progress::ProgressQuery;
use crate::request::progress::ProgressReader;
use crate::request::resolve;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::tls;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::token::Token;
use sdm_proto::wire::v1::JobProgress;
use sdm_proto::wire::v1::WatchTransactionResponse;
use sdm_raft_store::RowWatch;
use sdm_state::State;
use sdm_state::Touched;
use sdm_state::job_control::job_work;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::work::Work;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The interval between polls of a worker for live progress.
const PROGRESS_EVERY: Duration = Duration::from_millis(300);

/// The longest silence. Three heartbeats fit into the time after which a client treats a member as dead.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct TransactionWatch {
    core: Core,
    progress: ProgressReader,
    /// A response stream runs outside the call that knows its caller.
    caller: Option<Arc<CertificateInfo>>,
    id: TxnId,
    changes: RowWatch,
    shown: Option<Fingerprint>,
    asking: Option<BoxFuture<'static, Option<JobProgress>>>,
    ask_at: Instant,
    heartbeat_at: Instant,
    ended: bool,
}

/// The inputs of the last response. Nothing is sent while they stay equal.
#[derive(Clone, Debug, PartialEq)]
struct Fingerprint {
    changed_index: u64,
    work: Option<Work>,
    waits_for: Vec<u64>,
}

impl Fingerprint {
    fn of(state: &State, txn: &Txn) -> Self {
        let acting = present::acting(state, txn);
        let lock = acting.lock.and_then(|id| state.locks.get(&id)).filter(|lock| lock.granted.is_none());
        Self {
            changed_index: txn.changed_index.max(acting.changed_index),
            work: present::current_work(state, acting).cloned(),
            waits_for: lock.map(|lock| state.lock_blockers(lock)).unwrap_or_default(),
        }
    }
}

/// The token of the job attempt whose progress can be polled.
fn job_token(state: &State, txn: &Txn) -> Option<Token> {
    job_work(state, present::acting(state, txn))?.sent_attempt().map(|attempt| attempt.token)
}

enum Event {
    Changed,
    CoreGone,
    AskDue,
    Progress(Option<JobProgress>),
    HeartbeatDue,
}

impl TransactionWatch {
    /// The transaction must exist in this member's state.
    pub(crate) fn new(core: Core, progress: ProgressReader, id: TxnId) -> Self {
        let changes = core.watch_row(Touched::Txn(id));
        let now = Instant::now();
        let heartbeat_at = now + HEARTBEAT_INTERVAL;
        let caller = tls::caller();
        Self { core, progress, caller, id, changes, shown: None, asking: None, ask_at: now, heartbeat_at, ended: false }
    }

    /// The stream ends after the outcome.
    pub(crate) fn into_stream(self) -> impl Stream<Item = Result<WatchTransactionResponse, Status>> + Send {
        futures_util::stream::unfold(self, |mut watch| async move {
            let response = watch.next().await?;
            watch.ended |= response.is_err();
            Some((response.map_err(|refusal| to_status(&refusal)), watch))
        })
    }

    async fn next(&mut self) -> Option<Result<WatchTransactionResponse, Refusal>> {
        if self.ended {
            return None;
        }
        loop {
            // The watch started before this read, so no change is missed.
            let view = self.core.view();
            let state = &view.state;
            let Some(txn) = state.txns.get(&self.id) else { return Some(Err(resolve::unknown_txn(state, self.id))) };
            let fingerprint = Fingerprint::of(state, txn);
            let token = job_token(state, txn);
            if self.shown.as_ref() != Some(&fingerprint) {
                self.shown = Some(fingerprint);
                self.ended = txn.phase.is_final();
                // Only rows count as heartbeats. Progress comes from a worker, even if this member has lost its
                // majority.
                self.heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
                return Some(Ok(self.response(state, txn, None)));
            }
            match self.event(token.is_some()).await {
                Event::Changed => {}
                Event::CoreGone => return Some(Err(closing())),
                Event::AskDue => self.poll_progress(state, txn),
                Event::Progress(None) => self.ask_at = Instant::now() + PROGRESS_EVERY,
                Event::Progress(progress) => {
                    self.ask_at = Instant::now() + PROGRESS_EVERY;
                    return Some(Ok(self.response(state, txn, progress)));
                }
                Event::HeartbeatDue => match Call::begin(&self.core).read().await {
                    // The next iteration sends the row, changed or not.
                    Ok(_) => self.shown = None,
                    Err(refusal) => return Some(Err(refusal)),
                },
            }
        }
    }

    async fn event(&mut self, can_ask: bool) -> Event {
        let idle = can_ask && self.asking.is_none();
        let Self { core, changes, asking, ask_at, heartbeat_at, .. } = self;
        let answer = async {
            match asking.as_mut() {
                Some(answer) => answer.await,
                None => std::future::pending().await,
            }
        };
        let event = tokio::select! {
            biased;
            () = core.closing().cancelled() => Event::CoreGone,
            () = changes.changed() => Event::Changed,
            progress = answer => Event::Progress(progress),
            () = tokio::time::sleep_until(*ask_at), if idle => Event::AskDue,
            () = tokio::time::sleep_until(*heartbeat_at) => Event::HeartbeatDue,
        };
        if matches!(event, Event::Progress(_)) {
            self.asking = None;
        }
        event
    }

    fn poll_progress(&mut self, state: &State, txn: &Txn) {
        let attempt = present::current_work(state, present::acting(state, txn)).and_then(|work| work.attempt.as_ref());
        let questions = ProgressQuery::about(state, attempt.into_iter());
        let token = match attempt {
            Some(attempt) if !questions.is_empty() => attempt.token.to_string(),
            _ => {
                self.ask_at = Instant::now() + PROGRESS_EVERY;
                return;
            }
        };
        let progress = self.progress.clone();
        let whole = present::whole_progress(state, txn);
        self.asking = Some(Box::pin(async move { progress.ask(questions).await.remove(&token).map(whole) }));
    }

    fn response(&self, state: &State, txn: &Txn, progress: Option<JobProgress>) -> WatchTransactionResponse {
        let transaction = ownership::with_ticket(state, self.caller.as_deref(), present::transaction(state, txn));
        WatchTransactionResponse { transaction: Some(transaction), progress }
    }
}

fn closing() -> Refusal {
    Refusal::new(Class::Unavailable, Reason::MemberStops, "this member is shutting down; the transaction continues")
        .hint("retry on another member")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn shown(sample: &Sample, id: TxnId) -> Fingerprint {
        Fingerprint::of(&sample.state, sample.state.txns.get(&id).unwrap())
    }

    #[test]
    fn checkpoints_and_new_holders_are_changes_but_elapsed_time_is_not() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let deleter = sample.begin_delete("web-01");
        let (moving, waiting) = (shown(&sample, mover), shown(&sample, deleter));
        assert_eq!(waiting.waits_for.len(), 1);
        sample.pass(1_000);
        assert_eq!((shown(&sample, mover), shown(&sample, deleter)), (moving.clone(), waiting));
        sample.checkpoint(1 << 19);
        assert_ne!(shown(&sample, mover), moving);
    }

    #[test]
    fn only_running_job_has_progress() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let token = |sample: &Sample| job_token(&sample.state, sample.state.txns.get(&mover).unwrap());
        assert!(token(&sample).is_some());
        sample.lose("a");
        assert_eq!(token(&sample), None);
    }
}
