//! A stream of lock requests to one member. Requests that are ready together share a message, and each gets its own
//! response. The stream opens on first use. When it breaks, all pending requests fail and their callers retry.

use crate::Link;
use futures_util::Stream;
use futures_util::StreamExt;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::lock_answer::Outcome;
use sdm_proto::wire::v1::lock_call::Call;
use sdm_proto::wire::v1::lock_service_client::LockServiceClient;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::task::Context;
use std::task::Poll;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tonic::Response;
use tonic::Status;

/// Requests per message; far below the message size limit.
const BATCH_MAX: usize = 256;

/// Requests that may queue for the connection before callers block.
const QUEUE_MAX: usize = 1024;

type Responder = oneshot::Sender<Result<Outcome, Status>>;

/// The pending requests by number, or `None` after the stream has ended.
type Pending = Mutex<Option<BTreeMap<u64, Responder>>>;

struct Open {
    calls: mpsc::Sender<v1::LockCall>,
    waiting: Arc<Pending>,
    last: u64,
}

/// The stream to one member. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LockStream(Arc<Mutex<Option<Open>>>);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn broken() -> Status {
    Status::unavailable("the connection broke before the response arrived")
}

impl LockStream {
    /// Sends a request and waits until it is answered or the stream breaks.
    pub async fn call(&self, link: Link, call: Call) -> Result<Response<Outcome>, Status> {
        let (number, calls, answered) = self.begin(link);
        if calls.send(v1::LockCall { number, call: Some(call) }).await.is_err() {
            self.forget();
            // The stream's task reports why it ended.
            return answered.await.unwrap_or_else(|_| Err(broken())).map(Response::new);
        }
        answered.await.unwrap_or_else(|_| Err(broken())).map(Response::new)
    }

    /// Registers a request, opening the stream if necessary.
    fn begin(&self, link: Link) -> (u64, mpsc::Sender<v1::LockCall>, oneshot::Receiver<Result<Outcome, Status>>) {
        let (sender, answered) = oneshot::channel();
        let mut stream = lock(&self.0);
        if stream.as_ref().is_some_and(|open| lock(&open.waiting).is_none()) {
            *stream = None;
        }
        let open = stream.get_or_insert_with(|| Open::start(link));
        open.last += 1;
        if let Some(waiting) = lock(&open.waiting).as_mut() {
            waiting.insert(open.last, sender);
        }
        (open.last, open.calls.clone(), answered)
    }

    /// Drops a stream whose queue has closed. Its task may not have ended yet, and `begin` sees only that end.
    fn forget(&self) {
        let mut stream = lock(&self.0);
        if stream.as_ref().is_some_and(|open| open.calls.is_closed()) {
            *stream = None;
        }
    }
}

impl Open {
    fn start(link: Link) -> Self {
        let (calls, queue) = mpsc::channel(QUEUE_MAX);
        let waiting = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let shared = waiting.clone();
        tokio::spawn(async move {
            let ended = run(link, queue, &shared).await;
            let left = lock(&shared).take();
            for (_, waiting) in left.into_iter().flatten() {
                _ = waiting.send(Err(ended.clone()));
            }
        });
        Open { calls, waiting, last: 0 }
    }
}

/// Runs the stream until it breaks or the client drops its queue, and returns why it ended.
async fn run(link: Link, queue: mpsc::Receiver<v1::LockCall>, waiting: &Pending) -> Status {
    let mut answers = match LockServiceClient::new(link).lock(Batches(queue)).await {
        Ok(response) => response.into_inner(),
        Err(status) => return status,
    };
    loop {
        let message = match answers.next().await {
            Some(Ok(message)) => message,
            Some(Err(status)) => return status,
            None => return broken(),
        };
        let mut waiting = lock(waiting);
        let Some(waiting) = waiting.as_mut() else { return broken() };
        for v1::LockAnswer { number, outcome } in message.items {
            let outcome = match outcome {
                Some(Outcome::Refused(refusal)) => Err(to_status(&Refusal::from(&refusal))),
                Some(outcome) => Ok(outcome),
                None => Err(Status::internal("the response contains no outcome")),
            };
            if let Some(waiting) = waiting.remove(&number) {
                _ = waiting.send(outcome);
            }
        }
    }
}

/// Batches the queued requests into messages.
struct Batches(mpsc::Receiver<v1::LockCall>);

impl Stream for Batches {
    type Item = v1::LockCalls;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<v1::LockCalls>> {
        let mut items = Vec::new();
        self.0.poll_recv_many(cx, &mut items, BATCH_MAX).map(|count| (count > 0).then_some(v1::LockCalls { items }))
    }
}
