//! Calls with failover. Endpoints are tried in turn, starting with the one that responded last. An endpoint that is
//! down, silent, not yet a member or without a quorum is skipped.

use crate::Error;
use crate::ErrorKind;
use crate::Link;
use crate::initiator;
use crate::link::link;
use crate::lock_stream::LockStream;
use crate::new_request_id;
use crate::retry::Skipped;
use crate::retry::Verdict;
use crate::retry::classify;
use crate::retry::unavailable;
use crate::retry::was_not_applied;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::ExpectedCluster;
use sdm_proto::limits;
use sdm_proto::net::TcpTransport;
use sdm_proto::net::Transport;
use sdm_proto::net::channel;
use sdm_proto::net::worker_channel;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::stale::StaleReads;
use sdm_proto::tls::Tls;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Response;
use tonic::Status;

/// How long a call repeats its rounds while an endpoint is alive but cannot serve. Longer than an election.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(5);

/// How long an endpoint may be silent before the next one is called as well. A healthy member responds within
/// milliseconds, except during an election.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// How long `call_all` waits for the other endpoints after the first response.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(3);

const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// A member without a leader holds a call for `LEADER_WAIT`; its refusal should arrive before this timeout.
const ATTEMPT_TIMEOUT: Duration =
    Duration::from_secs(limits::LEADER_WAIT.as_secs() + limits::CONNECT_TIMEOUT.as_secs() + 1);

/// A member can wait 130 s for a worker that reads slow storage. The connection's pings find a silent member much earlier.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Clone)]
pub(crate) struct Endpoint {
    pub address: String,
    pub link: Link,
    locks: LockStream,
    stale: StaleReads,
}

impl Endpoint {
    /// Classifies the result of a call, and records the metadata of a stale answer.
    #[expect(clippy::result_large_err, reason = "each caller unpacks the verdict at once")]
    pub async fn attempt<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Verdict> {
        let Ok(result) = tokio::time::timeout(timeout, call).await else {
            return Err(Verdict::Skip(Skipped::silent(&self.address, timeout)));
        };
        match result {
            Ok(response) => {
                self.stale.observe(response.metadata());
                Ok(response.into_inner())
            }
            Err(status) => {
                let verdict = classify(&self.address, &status);
                // A refusal such as DISK_NOT_FOUND can be stale too.
                if matches!(verdict, Verdict::Final(_)) {
                    self.stale.observe(status.metadata());
                }
                Err(verdict)
            }
        }
    }
}

/// A call that stores its own response, so that the failover loop is compiled once and not for each response type.
type ErasedCall<'a> = dyn Fn(&Endpoint) -> BoxFuture<'a, Result<Response<()>, Status>> + Sync + 'a;

/// The endpoints of a cluster. Connections open on first use, and clones share them.
pub struct Cluster {
    endpoints: Vec<Endpoint>,
    /// Index of the endpoint that the next call tries first.
    preferred: AtomicUsize,
    transport: Arc<dyn Transport>,
    secret: ClusterSecret,
    pinned: ExpectedCluster,
    stale: StaleReads,
    initiator: String,
}

impl Cluster {
    /// Creates a client for the members at these `HOST:PORT` addresses. Needs a Tokio runtime.
    pub fn connect(addresses: &[String], secret: ClusterSecret) -> Result<Self, Error> {
        Self::new(addresses, secret, Arc::new(TcpTransport))
    }

    /// Like [`connect`](Self::connect), with mutual TLS instead of a secret. New connections use renewed files.
    pub fn connect_tls(addresses: &[String], identity: &Tls) -> Result<Self, Error> {
        let secret = ClusterSecret::default();
        Self::new(addresses, secret.clone(), identity.transport(&secret))
    }

    /// Returns this client's identity, if it uses TLS.
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        self.transport.tls()
    }

    /// Like [`connect`](Self::connect), over any transport, such as a simulated network.
    pub fn new(addresses: &[String], secret: ClusterSecret, transport: Arc<dyn Transport>) -> Result<Self, Error> {
        let pinned = ExpectedCluster::default();
        let stale = StaleReads::default();
        let mut endpoints = Vec::new();
        for address in addresses {
            let link = link(channel(&transport, address), &secret, &pinned, &stale, address)?;
            endpoints.push(Endpoint {
                address: address.clone(),
                link,
                locks: LockStream::default(),
                stale: stale.clone(),
            });
        }
        Ok(Self { endpoints, preferred: AtomicUsize::new(0), transport, secret, pinned, stale, initiator: initiator() })
    }

    /// Sets the name under which this client appears in the audit log. The default is [`initiator()`].
    #[must_use]
    pub fn with_initiator(self, initiator: impl Into<String>) -> Self {
        Self { initiator: initiator.into(), ..self }
    }

    pub(crate) fn initiator(&self) -> &str {
        &self.initiator
    }

    /// Returns a mutation header with a new request id. Send the same header with every retry of one request.
    #[must_use]
    pub fn new_header(&self) -> v1::MutationHeader {
        v1::MutationHeader { request_id: new_request_id(), initiator: self.initiator.clone(), ..Default::default() }
    }

    /// Addresses all later calls to this cluster id, so that a member of another cluster is skipped.
    pub fn pin_cluster_id(&self, cluster_id: &str) {
        if !cluster_id.is_empty() {
            self.pinned.set(cluster_id);
        }
    }

    /// The handle that enables reads without a quorum for this client and its clones, and tells whether an answer was
    /// stale.
    #[must_use]
    pub fn stale_reads(&self) -> &StaleReads {
        &self.stale
    }

    /// Returns a client for the same members that has its own connections. Stale reads are off in it.
    pub fn with_new_connections(&self) -> Result<Self, Error> {
        let addresses: Vec<String> = self.endpoints.iter().map(|endpoint| endpoint.address.clone()).collect();
        let cluster = Self::new(&addresses, self.secret.clone(), Arc::clone(&self.transport))?;
        cluster.pin_cluster_id(self.pinned.get().unwrap_or_default());
        Ok(cluster.with_initiator(self.initiator()))
    }

    /// Returns a clone that first tries the endpoint at `index`, modulo their number. This spreads callers over members.
    #[must_use]
    pub fn starting_at(&self, index: usize) -> Self {
        self.with_endpoints(self.endpoints.clone(), index)
    }

    /// Returns one client per endpoint, for calls that must reach a specific member.
    #[must_use]
    pub fn per_endpoint(&self) -> Vec<Self> {
        self.endpoints.iter().map(|endpoint| self.with_endpoints(vec![endpoint.clone()], 0)).collect()
    }

    fn with_endpoints(&self, endpoints: Vec<Endpoint>, first: usize) -> Self {
        Self {
            preferred: AtomicUsize::new(first.checked_rem(endpoints.len()).unwrap_or(0)),
            endpoints,
            transport: Arc::clone(&self.transport),
            secret: self.secret.clone(),
            pinned: self.pinned.clone(),
            stale: self.stale.clone(),
            initiator: self.initiator.clone(),
        }
    }

    /// Returns the address that the next call tries first; empty if there are no endpoints.
    #[must_use]
    pub fn address(&self) -> &str {
        self.current().map_or("", |(_, endpoint)| &endpoint.address)
    }

    /// Returns a link to the worker at this address.
    pub fn worker(&self, address: &str) -> Result<Link, Error> {
        link(
            worker_channel(&self.transport, address),
            &self.secret,
            &ExpectedCluster::default(),
            &StaleReads::default(),
            address,
        )
    }

    /// Calls the members in turn until one serves or refuses the request. `send` runs once per attempt, and attempts can
    /// overlap, so the request must be a read or carry a request id.
    ///
    /// Fails with [`ErrorKind::Unavailable`] at once if all endpoints are down, and after a few seconds if some are up
    /// but cannot serve. A member that answers pings gets 150 s, because it may wait for slow storage.
    pub async fn call<T, F, A>(&self, send: A) -> Result<T, Error>
    where
        T: Send,
        A: Fn(Link) -> F + Sync,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.call_endpoints(|endpoint| send(endpoint.link.clone())).await
    }

    /// Like [`call`](Self::call), for a mutation without a request id, whose repetition is refused with `already_done`.
    /// Returns `None` for that refusal if an earlier attempt of this call may have applied the mutation.
    pub async fn call_without_id<T, F, A>(
        &self,
        already_done: Reason,
        dry_run: bool,
        send: A,
    ) -> Result<Option<T>, Error>
    where
        T: Send,
        A: Fn(Link) -> F + Sync,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        match self.call(send).await {
            // A dry run changes nothing, so no earlier attempt can have caused its refusal.
            Err(error) if !dry_run && error.refusal.reason == already_done && error.outcome_unknown => Ok(None),
            result => result.map(Some),
        }
    }

    /// Like [`call`](Self::call), for acquiring or releasing a lock over a stream that batches concurrent requests.
    pub async fn call_lock(&self, call: &v1::lock_call::Call) -> Result<v1::lock_answer::Outcome, Error> {
        self.call_endpoints(|endpoint| {
            let stream = endpoint.locks.clone();
            let link = endpoint.link.clone();
            let call = call.clone();
            async move { stream.call(link, call).await }
        })
        .await
    }

    /// Makes one attempt at the endpoint at [`address`](Self::address), without failover.
    pub async fn try_call<T, F>(&self, send: impl FnOnce(Link) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let unconfirmed = AtomicUsize::new(0);
        let error = match self.current() {
            Some((_, endpoint)) => {
                match endpoint.attempt(ATTEMPT_TIMEOUT, tracked(send(endpoint.link.clone()), &unconfirmed)).await {
                    Ok(response) => return Ok(response),
                    Err(Verdict::Final(refusal)) => Error::new(ErrorKind::Refused, refusal),
                    Err(Verdict::Skip(skipped)) => unavailable(&[skipped]),
                }
            }
            None => unavailable(&[]),
        };
        Err(with_outcome(error, &unconfirmed))
    }

    /// Calls all endpoints at once and passes each response to `accept` until it returns true. Use it when one member
    /// may know more than another. Fails only if no endpoint served the request.
    pub async fn call_all<T, F, A>(&self, send: A, mut accept: impl FnMut(T) -> bool) -> Result<(), Error>
    where
        A: Fn(Link) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut attempts: FuturesUnordered<_> = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.attempt(ATTEMPT_TIMEOUT, send(endpoint.link.clone())))
            .collect();
        let mut skipped = Vec::new();
        let mut refused = None;
        let mut served = false;
        let mut deadline = Instant::now() + limits::CALL_TIMEOUT;
        while let Ok(Some(result)) = tokio::time::timeout_at(deadline, attempts.next()).await {
            match result {
                Ok(response) => {
                    served = true;
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                    if accept(response) {
                        return Ok(());
                    }
                }
                Err(Verdict::Final(refusal)) => refused = refused.or(Some(refusal)),
                Err(Verdict::Skip(endpoint)) => skipped.push(endpoint),
            }
        }
        match refused {
            _ if served => Ok(()),
            Some(refusal) => Err(Error::new(ErrorKind::Refused, refusal)),
            None => Err(unavailable(&skipped)),
        }
    }

    async fn call_endpoints<T, F, A>(&self, send: A) -> Result<T, Error>
    where
        T: Send,
        A: Fn(&Endpoint) -> F + Sync,
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let slot = Mutex::new(None);
        let store = |response: Response<T>| {
            response.map(|message| *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(message))
        };
        let send = &send;
        let store = &store;
        self.fail_over(&|endpoint| {
            let sent = send(endpoint);
            Box::pin(async move { sent.await.map(store) })
        })
        .await?;
        let response = slot.into_inner().unwrap_or_else(PoisonError::into_inner);
        response.ok_or_else(|| Error::protocol(Reason::NoAnswer, "an endpoint's response was lost"))
    }

    async fn fail_over(&self, call: &ErasedCall<'_>) -> Result<(), Error> {
        let started = Instant::now();
        let unconfirmed = AtomicUsize::new(0);
        let result = loop {
            let skipped = match self.round(call, &unconfirmed, started).await {
                Ok(result) => break result,
                Err(skipped) => skipped,
            };
            if started.elapsed() >= RETRY_WINDOW || !skipped.iter().any(|endpoint| endpoint.alive) {
                break Err(unavailable(&skipped));
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        };
        result.map_err(|error| with_outcome(error, &unconfirmed))
    }

    /// Calls each endpoint at most once and returns the first final result. The next endpoint is called when the
    /// previous one cannot serve or is silent for `HEDGE_DELAY`, so a hung member costs little time.
    async fn round(
        &self,
        call: &ErasedCall<'_>,
        unconfirmed: &AtomicUsize,
        call_started: Instant,
    ) -> Result<Result<(), Error>, Vec<Skipped>> {
        let started = Instant::now();
        let first = self.preferred.load(Ordering::Relaxed).min(self.endpoints.len());
        let order = (first..self.endpoints.len()).chain(0..first);
        let mut untried = order.filter_map(|index| self.endpoints.get(index).map(|endpoint| (index, endpoint)));
        let mut attempts = FuturesUnordered::new();
        let mut silent = BTreeMap::new();
        let mut skipped = Vec::new();
        let usual_deadline = call_started + limits::CALL_TIMEOUT;
        let mut deadline = call_started + STORAGE_TIMEOUT;
        loop {
            if let Some((index, endpoint)) = untried.next() {
                silent.insert(index, &endpoint.address);
                // Each copy of a request takes a slot of the worker, so only one copy waits for slow storage.
                let is_copy = !attempts.is_empty();
                let timeout =
                    if is_copy { usual_deadline.saturating_duration_since(Instant::now()) } else { STORAGE_TIMEOUT };
                attempts.push(
                    async move { (index, endpoint.attempt(timeout, tracked(call(endpoint), unconfirmed)).await) },
                );
            }
            let wait = HEDGE_DELAY.min(deadline.saturating_duration_since(Instant::now()));
            if attempts.is_empty() || wait.is_zero() {
                break;
            }
            let Ok(Some((index, result))) = tokio::time::timeout(wait, attempts.next()).await else { continue };
            silent.remove(&index);
            let result = match result {
                Ok(()) => Ok(()),
                Err(Verdict::Final(refusal)) => Err(Error::new(ErrorKind::Refused, refusal)),
                Err(Verdict::Skip(endpoint)) => {
                    // The caller must learn of a lost quorum soon, even if another member hangs.
                    if endpoint.refusal.reason == Reason::NoQuorum {
                        deadline = usual_deadline;
                    }
                    skipped.push(endpoint);
                    continue;
                }
            };
            self.preferred.store(index, Ordering::Relaxed);
            return Ok(result);
        }
        skipped.extend(silent.into_values().map(|address| Skipped::silent(address, started.elapsed())));
        Err(skipped)
    }

    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Returns the preferred endpoint, with its index for `skip`.
    pub(crate) fn current(&self) -> Option<(usize, &Endpoint)> {
        let index = self.preferred.load(Ordering::Relaxed).checked_rem(self.endpoints.len())?;
        self.endpoints.get(index).map(|endpoint| (index, endpoint))
    }

    /// Makes the next call start with the endpoint after the one at [`address`](Self::address).
    pub fn rotate(&self) {
        self.skip(self.preferred.load(Ordering::Relaxed));
    }

    /// Prefers the endpoint after `index`, unless a concurrent call has already moved on.
    pub(crate) fn skip(&self, index: usize) {
        let next = (index + 1).checked_rem(self.endpoints.len()).unwrap_or(0);
        _ = self.preferred.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl Clone for Cluster {
    fn clone(&self) -> Self {
        self.starting_at(self.preferred.load(Ordering::Relaxed))
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.endpoints.iter().map(|endpoint| &endpoint.address)).finish()
    }
}

/// Counts an attempt in `unconfirmed` while its outcome is unknown: until it succeeds, or its error shows that it was
/// not applied. A dropped attempt stays counted.
async fn tracked<T>(attempt: impl Future<Output = Result<T, Status>>, unconfirmed: &AtomicUsize) -> Result<T, Status> {
    unconfirmed.fetch_add(1, Ordering::Relaxed);
    let result = attempt.await;
    if result.as_ref().err().is_none_or(was_not_applied) {
        unconfirmed.fetch_sub(1, Ordering::Relaxed);
    }
    result
}

fn with_outcome(mut error: Error, unconfirmed: &AtomicUsize) -> Error {
    // A member can report these classes after it has proposed the request.
    error.outcome_unknown = unconfirmed.load(Ordering::Relaxed) > 0
        || matches!(error.refusal.class, Class::Timeout | Class::Internal | Class::Aborted);
    error
}
