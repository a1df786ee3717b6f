//! Runs a transaction that needs a byte stream from or to this client: watches the transaction, and keeps a stream open
//! to the worker that has the current attempt.

use super::ContentHash;
use super::Downloaded;
use super::Hashing;
use super::ImageSink;
use super::Source;
use super::download::download;
use super::upload::upload;
use crate::Cluster;
use crate::Error;
use crate::ErrorKind;
use crate::TransactionEvent;
use crate::TransactionWatch;
use crate::outcome_of;
use crate::retry::is_from_sdm;
use crate::retry::root_cause;
use crate::services;
use crate::try_abort;
use futures_util::StreamExt;
use sdm_proto::net::is_connect_failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::WORKER_PORT_HINT;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinError;
use tokio::task::JoinSet;
use tonic::Status;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Pause before a broken stream restarts, which gives the cluster time to assign a new attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// After this many failed connections in a row, the cluster is asked for another worker.
const CONNECT_FAILURES_MAX: u32 = 3;

/// What [`import`] and [`export`] report while they run. Progress is reported five times per second.
#[derive(Clone, Copy, Debug)]
pub enum TransferEvent<'a> {
    /// No stream is running; the transaction's phase says why.
    Waiting(&'a v1::Transaction),
    /// A stream has started, and the worker has not sent the size yet.
    Connecting,
    /// The stream is running.
    Progress {
        /// Bytes transferred, including holes.
        done: u64,
        /// The size of the image in bytes, or 0 if it is unknown.
        total: u64,
    },
    /// The pause or rate limit of the job, reported with each update of the transaction.
    Throttle(Option<&'a v1::Throttle>),
    /// All bytes are transferred, and the worker is completing the transaction.
    Finishing,
    /// The watch of the transaction broke and continues at the next endpoint.
    MemberLost {
        /// The address of the member.
        address: &'a str,
        /// The error text.
        cause: &'a str,
    },
    /// The stream broke with this error text and restarts: an import from the worker's checkpoint, an export from the first byte.
    Restarting(&'a str),
}

/// Sends `source` for an import transaction and waits for the commit. Returns the transaction and the hash of what was
/// sent, or no hash if another client with the same request id sent the image. A local failure aborts the transaction.
pub async fn import(
    cluster: &Cluster,
    txn: v1::Transaction,
    source: impl Into<Source>,
    hashing: Hashing,
    observe: impl FnMut(TransferEvent<'_>),
) -> Result<(v1::Transaction, Option<ContentHash>), Error> {
    let source = source.into();
    let counters = Arc::new(Counters { done: 0.into(), total: source.size().into() });
    let start = |transfer: v1::Transfer| {
        let link = cluster.worker(&transfer.address);
        let source = source.clone();
        let counters = Arc::clone(&counters);
        async move {
            let token = transfer.token.clone();
            match upload(link?, transfer, source.clone(), hashing, counters).await {
                // No restart is reported, because the next stream only returns the source's error.
                Err(StreamError::Broken(_)) if matches!(source.exhausted(&token), Some(Err(_))) => {
                    Err(StreamError::NotReady)
                }
                result => result,
            }
        }
    };
    run(cluster, txn, &counters, start, observe).await
}

/// Receives the image of an export transaction and waits for the commit. Returns the transaction and the verified image,
/// or no image if another client with the same request id received it. A local failure aborts the transaction.
///
/// Each stream calls `create` with the image size and starts at offset 0, while the sink of an earlier one may still be
/// writing. `create` may block, and should fail if the destination cannot be written again.
pub async fn export<S: ImageSink>(
    cluster: &Cluster,
    txn: v1::Transaction,
    create: impl FnOnce(u64) -> Result<S, Error> + Clone + Send + 'static,
    hashing: Hashing,
    observe: impl FnMut(TransferEvent<'_>),
) -> Result<(v1::Transaction, Option<Downloaded<S>>), Error> {
    let counters = Arc::new(Counters::default());
    let start = |transfer: v1::Transfer| {
        let link = cluster.worker(&transfer.address);
        let create = create.clone();
        let counters = Arc::clone(&counters);
        async move { download(link?, transfer, create, hashing, counters).await }
    };
    run(cluster, txn, &counters, start, observe).await
}

/// The progress of the current stream, in bytes.
#[derive(Default)]
pub(super) struct Counters {
    pub done: AtomicU64,
    pub total: AtomicU64,
}

/// Why one stream failed.
#[derive(Debug)]
pub(super) enum StreamError {
    /// This client cannot continue, so the transfer ends.
    Fatal(Error),
    /// The worker rejected the image. The transaction will fail.
    Refused(Refusal),
    /// The worker does not know the ticket yet or serves another stream for it. The stream restarts silently.
    NotReady,
    /// The stream broke and restarts.
    Broken(String),
    /// No connection to the worker could be opened. The stream restarts, perhaps at another worker.
    Unreachable(String),
}

impl From<Error> for StreamError {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

impl From<Status> for StreamError {
    fn from(status: Status) -> Self {
        let refusal = from_status(&status);
        let is_not_ready = refusal.reason == Reason::TicketUnknown || refusal.reason == Reason::TransferBusy;
        match refusal.class {
            _ if is_connect_failure(&status) => Self::Unreachable(root_cause(&status)),
            _ if !is_from_sdm(&refusal) => Self::Broken(root_cause(&status)),
            Class::Unavailable if is_not_ready => Self::NotReady,
            Class::Unavailable | Class::Timeout | Class::NotFound => Self::Broken(refusal.message.into()),
            _ => Self::Refused(refusal),
        }
    }
}

/// Returns the error for a task that panicked.
pub(super) fn task_failed(task: &str, error: &JoinError) -> Error {
    Error::local(Class::Internal, Reason::TransferFailed, format!("the {task} task failed: {error}"))
}

pub(super) async fn run<T, F>(
    cluster: &Cluster,
    mut txn: v1::Transaction,
    counters: &Counters,
    start: impl Fn(v1::Transfer) -> F,
    mut observe: impl FnMut(TransferEvent<'_>),
) -> Result<(v1::Transaction, Option<T>), Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, StreamError>> + Send + 'static,
{
    let mut streams = Streams::new();
    // As a stream, the pending `next` survives each turn of the loop and keeps its timeouts.
    let watch = TransactionWatch::new(cluster, &txn.id);
    let events = futures_util::stream::unfold(watch, |mut watch| async { Some((watch.next().await, watch)) });
    tokio::pin!(events);
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    let mut last_cause = String::new();
    loop {
        if let Some(outcome) = outcome_of(&txn) {
            // The commit can arrive before the stream ends, long before if the sink writes out its holes.
            while outcome.is_ok() && !streams.tasks.is_empty() {
                tokio::select! {
                    Some(ended) = streams.tasks.join_next() => {
                        streams.on_end(ended).map_err(|error| Error { outcome_unknown: true, ..error })?;
                    }
                    _ = ticks.tick() => observe(streams.progress(&txn, counters)),
                }
            }
            return streams.finish(outcome, txn);
        }
        streams.reconcile(&txn, &start);
        tokio::select! {
            Some(event) = events.next() => match event? {
                TransactionEvent::Update(update) => {
                    txn = update.transaction.unwrap_or(txn);
                    observe(TransferEvent::Throttle(txn.throttle.as_ref()));
                }
                TransactionEvent::MemberLost { address, cause } => {
                    observe(TransferEvent::MemberLost { address: &address, cause: &cause });
                }
            },
            Some(ended) = streams.tasks.join_next() => match streams.on_end(ended) {
                Ok(Some(cause)) if cause != last_cause => {
                    observe(TransferEvent::Restarting(&cause));
                    last_cause = cause;
                }
                Ok(_) => {}
                Err(error) => return Err(abandon(cluster, error, &txn.id).await),
            },
            _ = ticks.tick() => observe(streams.progress(&txn, counters)),
        }
        if streams.connect_failures >= CONNECT_FAILURES_MAX {
            streams.connect_failures = 0;
            request_another_worker(cluster, &txn.id, &streams.token).await;
        }
    }
}

/// A failure is ignored: the request is repeated, and a member of an older release refuses it.
async fn request_another_worker(cluster: &Cluster, id: &str, token: &str) {
    let id = id.to_owned();
    let unreachable_token = token.to_owned();
    let initiator = cluster.initiator().to_owned();
    let request = v1::RetryTransactionRequest { id, initiator, dry_run: false, unreachable_token };
    _ = cluster.call(async |link| services::transactions(link).retry_transaction(request.clone()).await).await;
}

/// Aborts the transaction after a local failure, so that its locks are released now and not after a minute.
async fn abandon(cluster: &Cluster, mut error: Error, id: &str) -> Error {
    let aborted = try_abort(cluster, id, &error.refusal.reason).await;
    let next = if aborted {
        format!("transaction {id} was aborted, so its request id cannot be used again")
    } else {
        format!(
            "if transaction {id} is still open, it aborts within a minute unless it is resumed or queued; to abort it now: \
             sdm txn abort {id}"
        )
    };
    let hint = &mut error.refusal.hint;
    *hint = if hint.is_empty() { next } else { format!("{hint}; {next}") }.into();
    error.outcome_unknown = !aborted;
    error.of_request(id)
}

/// The stream of the current attempt, or its result.
struct Streams<T> {
    tasks: JoinSet<Result<T, StreamError>>,
    token: String,
    result: Option<T>,
    refused: Option<Refusal>,
    /// The name and address of the attempt's worker.
    worker: String,
    /// Set if the last stream could not connect.
    unreachable: Option<String>,
    connect_failures: u32,
}

impl<T: Send + 'static> Streams<T> {
    fn new() -> Self {
        Self {
            tasks: JoinSet::new(),
            token: String::new(),
            result: None,
            refused: None,
            worker: String::new(),
            unreachable: None,
            connect_failures: 0,
        }
    }

    /// Starts a stream for the current attempt if it needs one, and stops those of earlier attempts.
    fn reconcile<F>(&mut self, txn: &v1::Transaction, start: &impl Fn(v1::Transfer) -> F)
    where
        F: Future<Output = Result<T, StreamError>> + Send + 'static,
    {
        let Some(transfer) = txn.transfer.as_ref().filter(|transfer| !transfer.address.is_empty()) else { return };
        let is_new = transfer.token != self.token;
        if is_new {
            self.tasks.abort_all();
            self.tasks.detach_all();
            transfer.token.clone_into(&mut self.token);
            self.result = None;
            self.refused = None;
            let name = txn.attempt.as_ref().map_or("", |attempt| &attempt.worker);
            self.worker = format!("worker {name} at {}", transfer.address);
            self.unreachable = None;
            self.connect_failures = 0;
        }
        if self.tasks.is_empty() && self.result.is_none() && self.refused.is_none() {
            let stream = start(transfer.clone());
            let pause = if is_new { Duration::ZERO } else { RETRY_PAUSE };
            self.tasks.spawn(async move {
                tokio::time::sleep(pause).await;
                stream.await
            });
        }
    }

    /// Records the end of a stream. Returns the cause if it broke.
    fn on_end(&mut self, ended: Result<Result<T, StreamError>, JoinError>) -> Result<Option<String>, Error> {
        self.unreachable = None;
        let failures = std::mem::take(&mut self.connect_failures);
        match ended {
            Ok(Err(StreamError::Unreachable(cause))) => {
                self.connect_failures = failures + 1;
                let message = self.unreachable.insert(format!("cannot connect to {}: {cause}", self.worker));
                return Ok(Some(format!("{message}; {WORKER_PORT_HINT}")));
            }
            Ok(Ok(result)) => self.result = Some(result),
            Ok(Err(StreamError::Fatal(error))) => return Err(error),
            Ok(Err(StreamError::Refused(refusal))) => self.refused = Some(refusal),
            Ok(Err(StreamError::Broken(cause))) => return Ok(Some(cause)),
            Ok(Err(StreamError::NotReady)) => {}
            Err(error) if error.is_cancelled() => {}
            Err(error) => return Err(task_failed("stream", &error)),
        }
        Ok(None)
    }

    fn progress<'a>(&self, txn: &'a v1::Transaction, counters: &Counters) -> TransferEvent<'a> {
        let done = counters.done.load(Ordering::Relaxed);
        let total = counters.total.load(Ordering::Relaxed);
        if self.tasks.is_empty() && self.result.is_none() {
            TransferEvent::Waiting(txn)
        } else if self.result.is_some() || (done >= total && total > 0) {
            TransferEvent::Finishing
        } else if total == 0 && done == 0 {
            TransferEvent::Connecting
        } else {
            TransferEvent::Progress { done, total }
        }
    }

    fn finish(
        mut self,
        outcome: Result<(), Error>,
        txn: v1::Transaction,
    ) -> Result<(v1::Transaction, Option<T>), Error> {
        match (outcome, self.refused.take()) {
            (Ok(()), _) => Ok((txn, self.result)),
            // The worker's refusal is the cause; the missing sender is only its consequence.
            (Err(error), Some(refusal)) if error.refusal.reason == Reason::SourceGone => {
                Err(Error { kind: ErrorKind::Refused, refusal: Box::new(refusal), ..error })
            }
            (Err(mut error), _) => {
                let is_peer_gone = error.refusal.is_any(&[Reason::SourceGone, Reason::ReaderGone]);
                if is_peer_gone && let Some(cause) = self.unreachable {
                    let refusal = &mut error.refusal;
                    refusal.message = format!("{cause}, so {}", refusal.message).into();
                    refusal.hint = format!("{WORKER_PORT_HINT}; then {}", refusal.hint).into();
                }
                Err(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::status::to_status;

    fn transfer(token: &str) -> v1::Transaction {
        let transfer = v1::Transfer { address: "w:1".into(), token: token.into(), ..Default::default() };
        v1::Transaction { phase: "running".into(), transfer: Some(transfer), ..Default::default() }
    }

    #[tokio::test]
    async fn a_new_attempt_restarts_the_stream_even_if_the_first_one_completed() {
        let mut streams: Streams<String> = Streams::new();
        let start = |transfer: v1::Transfer| async move { Ok(transfer.token) };
        streams.reconcile(&transfer("1-5-0"), &start);
        let ended = streams.tasks.join_next().await.unwrap();
        streams.on_end(ended).unwrap();
        assert_eq!(streams.result.as_deref(), Some("1-5-0"));
        streams.reconcile(&transfer("1-5-0"), &start);
        assert!(streams.tasks.is_empty(), "a completed stream is not repeated");
        streams.reconcile(&transfer("1-9-0"), &start);
        assert_eq!((streams.result.as_deref(), streams.tasks.len()), (None, 1));
    }

    #[test]
    fn unknown_tickets_and_broken_connections_are_retried_and_refusals_are_not() {
        let error = |status: Status| StreamError::from(status);
        assert!(matches!(error(Status::unavailable("reset")), StreamError::Broken(_)));
        assert!(matches!(error(Status::internal("h2 protocol error")), StreamError::Broken(_)));
        let unknown = to_status(&Refusal::new(Class::Unavailable, Reason::TicketUnknown, "no such ticket"));
        assert!(matches!(error(unknown), StreamError::NotReady));
        let bad = to_status(&Refusal::new(Class::Invalid, Reason::Qcow2Encrypted, "the image is encrypted"));
        assert!(matches!(error(bad), StreamError::Refused(_)));
    }
}
