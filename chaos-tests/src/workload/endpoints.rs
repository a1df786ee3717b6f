//! Adapts `sdm_client::Cluster` for the workloads. It classifies each result for the history, and repeats a call across
//! outages that last longer than the client's own retry window.

use crate::harness::program::cluster_secret;
use anyhow::Result;
use sdm_client::Cluster;
use sdm_client::ErrorKind;
use sdm_client::Link;
use sdm_client::TransactionWatch;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Response;
use tonic::Status;

/// Keeps clients from calling a dead cluster in a busy loop.
const RETRY_PAUSE: Duration = Duration::from_millis(40);

/// What the last attempt of a call proves.
#[derive(Clone, Debug)]
pub enum Answer<T> {
    Done(T),
    /// This attempt had no effect. If the call was resent, an earlier attempt still may have.
    Refused(Refusal),
    /// The request may have taken effect, or may do so later.
    Unknown(String),
}

impl<T> From<Result<T, sdm_client::Error>> for Answer<T> {
    fn from(result: Result<T, sdm_client::Error>) -> Self {
        match result {
            Ok(response) => Answer::Done(response),
            Err(error) if is_undecided(&error) => Answer::Unknown(error.to_string()),
            Err(error) => Answer::Refused(*error.refusal),
        }
    }
}

/// A member can report these classes after it has proposed the request, and RPC_FAILED is not a decision.
fn is_undecided(error: &sdm_client::Error) -> bool {
    error.kind != ErrorKind::Refused
        || matches!(error.refusal.class, Class::Unavailable | Class::Timeout | Class::Internal | Class::Aborted)
        || error.refusal.reason == Reason::RpcFailed
}

#[derive(Clone, Debug)]
pub struct Endpoints(Cluster);

impl Endpoints {
    /// A client of a real test cluster that tries the member at index `first` first.
    pub fn new(addresses: &[String], first: usize) -> Result<Self> {
        Ok(Self(Cluster::connect(addresses, cluster_secret()?)?.starting_at(first)))
    }

    /// Like `new`, for a cluster without a secret on this transport.
    pub fn over(transport: &Arc<dyn Transport>, addresses: &[String], first: usize) -> Result<Self> {
        Ok(Self(Cluster::new(addresses, ClusterSecret::default(), transport.clone())?.starting_at(first)))
    }

    /// One client per member.
    pub fn each(&self) -> Vec<Endpoints> {
        self.0.per_endpoint().into_iter().map(Self).collect()
    }

    /// The address that the next call tries first.
    pub fn address(&self) -> &str {
        self.0.address()
    }

    /// A connection to the worker that runs a transfer.
    pub fn worker(&self, address: &str) -> Result<Link, sdm_client::Error> {
        self.0.worker(address)
    }

    pub fn watch(&self, id: &str) -> TransactionWatch<'_> {
        TransactionWatch::new(&self.0, id)
    }

    /// Makes one attempt at the current member, without failover.
    pub async fn try_call<T, F>(&self, send: impl FnOnce(Link) -> F) -> Answer<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.0.try_call(send).await.into()
    }

    /// Moves on to the next member, after a pause.
    pub async fn rotate(&self) {
        self.0.rotate();
        tokio::time::sleep(RETRY_PAUSE).await;
    }

    /// Calls with the client's failover until there is a definite answer or `retry_for` has passed, and also returns
    /// whether the request was sent more than once. Attempts can overlap, so the request must be idempotent.
    ///
    /// With a `retry_for` of zero it makes a single attempt, like a client that crashes before it can retry.
    pub async fn call<T, F>(&mut self, retry_for: Duration, send: impl Fn(Link) -> F + Sync) -> (Answer<T>, bool)
    where
        T: Send,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        if retry_for.is_zero() {
            return (self.try_call(send).await, false);
        }
        let attempts = AtomicUsize::new(0);
        let counted = |link: Link| {
            attempts.fetch_add(1, Ordering::Relaxed);
            send(link)
        };
        let answer = self.retry(retry_for, counted).await.into();
        (answer, attempts.load(Ordering::Relaxed) > 1)
    }

    async fn retry<T, F>(&self, retry_for: Duration, send: impl Fn(Link) -> F + Sync) -> Result<T, sdm_client::Error>
    where
        T: Send,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let begun = Instant::now();
        loop {
            match self.0.call(&send).await {
                Err(error) if is_undecided(&error) && begun.elapsed() < retry_for => self.rotate().await,
                result => return result,
            }
        }
    }

    /// Reads all pages of a list, and retries each like `call`. `split` returns a response's `items` and `page` fields.
    pub async fn list<T, R: Send, F: Future<Output = Result<Response<R>, Status>> + Send>(
        &self,
        retry_for: Duration,
        send: impl Fn(Link, Option<v1::PageRequest>) -> F + Sync,
        split: fn(R) -> (Vec<T>, Option<v1::PageResponse>),
    ) -> Result<Vec<T>, sdm_client::Error> {
        let send = &send;
        let fetch = |page: v1::PageRequest| async move {
            self.retry(retry_for, |link| send(link, Some(page.clone()))).await.map(split)
        };
        Ok(sdm_client::all_pages(fetch).await?.items)
    }

    /// Like `call`, but one attempt at a time, for requests that must not run on two members at once.
    pub async fn call_in_turn<T, F>(&mut self, retry_for: Duration, send: impl Fn(Link) -> F) -> (Answer<T>, bool)
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (begun, mut was_resent) = (Instant::now(), false);
        loop {
            let answer = self.try_call(&send).await;
            if !matches!(answer, Answer::Unknown(_)) || begun.elapsed() >= retry_for {
                return (answer, was_resent);
            }
            was_resent = true;
            self.rotate().await;
        }
    }
}
