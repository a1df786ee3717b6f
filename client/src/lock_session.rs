//! A lock session: opened with a random nonce, renewed in the background, and reported as lost before the cluster can
//! grant its locks to another client. The lease counts from the time at which the last acknowledged request was sent,
//! on a clock that keeps running while the host or the process is suspended.

use crate::Cluster;
use crate::Error;
use crate::ErrorKind;
use crate::retry::Skipped;
use crate::retry::Verdict;
use crate::retry::classify;
use crate::retry::unavailable;
use crate::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::Clock;
use sdm_proto::wire::v1;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The lease is renewed after a third of it has passed, so two renewals may fail.
const RENEW_DIVISOR: u64 = 3;

/// A session counts as lost when a tenth of its lease is left, so that its work can stop before the lease expires.
const STOP_MARGIN_DIVISOR: u64 = 10;

const RETRY_MS: u64 = 200;

/// How long a waiting request stays at one member. Repeating it is free, and moves it away from a hung member.
const WAIT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

const FAILOVER_PAUSE: Duration = Duration::from_millis(250);

/// How long to wait for a response after the lock wait has expired. Covers an election.
const RESPONSE_GRACE: Duration = Duration::from_secs(30);

/// A session that holds locks. Its lease is renewed until it is dropped.
pub struct LockSession {
    cluster: Cluster,
    key: v1::SessionKey,
    cluster_id: String,
    ttl: Duration,
    sequence: u64,
    lost: watch::Receiver<Option<Refusal>>,
    _renewing: AbortOnDropHandle<()>,
}

impl LockSession {
    /// Opens a session with a lease of `ttl`. Outside simulations, `clock` is `sdm_proto::runtime::BootClock`.
    pub async fn open(cluster: &Cluster, ttl: Duration, clock: Arc<dyn Clock>) -> Result<Self, Error> {
        let nonce: u128 = rand::random();
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let request =
            v1::OpenSessionRequest { label: cluster.initiator().to_owned(), ttl_ms, nonce: format!("{nonce:032x}") };
        let sent_ms = clock.now_ms();
        let answer = cluster.call(|link| {
            let request = request.clone();
            async move { services::locks(link).open_session(request).await }
        });
        let opened = answer.await?;
        // Two clusters restored from one backup issue the same session ids.
        cluster.pin_cluster_id(&opened.cluster_id);
        let key = opened.session.ok_or_else(|| {
            Error::protocol(Reason::BadAnswer, "the member opened a session but did not return its id")
        })?;
        let (sender, lost) = watch::channel(None);
        let lease = Lease { key, ttl_ms: opened.ttl_ms.max(1), until_ms: sent_ms + opened.ttl_ms, clock };
        let renewing = AbortOnDropHandle::new(tokio::spawn(lease.renew(cluster.starting_at(0), sent_ms, sender)));
        let ttl = Duration::from_millis(opened.ttl_ms);
        let cluster = cluster.starting_at(0);
        let cluster_id = opened.cluster_id;
        Ok(Self { cluster, key, cluster_id, ttl, sequence: 0, lost, _renewing: renewing })
    }

    /// Returns the session id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.key.id
    }

    /// Returns the session's epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.key.epoch
    }

    /// Returns the id of the cluster that opened the session.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the lease duration that the cluster granted.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns how long work may take to stop after [`lost`](Self::lost) completes, before the lease expires.
    #[must_use]
    pub fn stop_margin(&self) -> Duration {
        self.ttl / u32::try_from(STOP_MARGIN_DIVISOR).unwrap_or(u32::MAX)
    }

    /// Completes when the session is lost or an operator breaks its lock. Another client may hold the lock soon.
    pub fn lost(&self) -> impl Future<Output = Refusal> + use<> {
        let mut lost = self.lost.clone();
        async move {
            let shared = lost.wait_for(Option::is_some).await;
            let gone = || Refusal::new(Class::Internal, Reason::SessionLost, "the session is no longer renewed");
            shared.ok().and_then(|shared| shared.clone()).unwrap_or_else(gone)
        }
    }

    /// Acquires all `resources` together, waiting at most `wait` for other holders. `why` appears in lock listings.
    pub async fn acquire(
        &mut self,
        resources: Vec<v1::LockedResource>,
        wait: Duration,
        why: String,
    ) -> Result<v1::AcquireResponse, Error> {
        self.sequence += 1;
        let request = v1::AcquireRequest {
            session: Some(self.key),
            sequence: self.sequence,
            resources,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
            why,
        };
        if wait.is_zero() {
            let answer = self.cluster.call(|link| {
                let request = request.clone();
                async move { services::locks(link).acquire(request).await }
            });
            return answer.await;
        }
        self.wait_for(&request, wait).await
    }

    /// Waits at one member at a time. The sequence number keeps the request's place in the queue across members.
    async fn wait_for(&self, request: &v1::AcquireRequest, wait: Duration) -> Result<v1::AcquireResponse, Error> {
        let until = Instant::now() + wait + RESPONSE_GRACE;
        let mut skipped: Vec<Skipped> = Vec::new();
        while let Some((index, endpoint)) = self.cluster.current()
            && Instant::now() < until
        {
            let mut client = services::locks(endpoint.link.clone());
            match tokio::time::timeout(WAIT_ATTEMPT_TIMEOUT, client.acquire(request.clone())).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => match classify(&endpoint.address, &status) {
                    Verdict::Final(refusal) if refusal.reason == Reason::LockWaitTimeout => {
                        return Err(Error::new(ErrorKind::LockWaitExpired, refusal));
                    }
                    Verdict::Final(refusal) => return Err(Error::new(ErrorKind::Refused, refusal)),
                    Verdict::Skip(latest) => {
                        skipped.retain(|known| known.address != latest.address);
                        skipped.push(latest);
                        tokio::time::sleep(FAILOVER_PAUSE).await;
                    }
                },
                Err(_) => {}
            }
            self.cluster.skip(index);
        }
        Err(unavailable(&skipped))
    }

    /// Closes the session, which ends its waits and releases its locks. On failure it ends when its lease expires.
    pub async fn close(&self, within: Duration) -> Result<(), Error> {
        let request = v1::CloseSessionRequest { session: Some(self.key) };
        let answer = self.cluster.call(|link| async move { services::locks(link).close_session(request).await });
        match tokio::time::timeout(within, answer).await {
            Ok(answer) => answer.map(|_| ()),
            Err(_) => {
                let message = format!("no response within {} s", within.as_secs());
                Err(Error::new(ErrorKind::Unavailable, Refusal::new(Class::Timeout, Reason::NotClosed, message)))
            }
        }
    }
}

fn broken(broken: &v1::BrokenLock) -> Refusal {
    let v1::BrokenLock { lock_id, by, reason } = broken;
    Refusal::new(Class::Precondition, Reason::LockBroken, format!("lock {lock_id} was broken by {by}: {reason}"))
        .hint("for details: sdm events --kind lock")
}

struct Lease {
    key: v1::SessionKey,
    ttl_ms: u64,
    /// The time on `clock` from which other clients may hold the locks.
    until_ms: u64,
    clock: Arc<dyn Clock>,
}

impl Lease {
    /// Renews the lease until the session is lost, and then sends the reason.
    async fn renew(mut self, cluster: Cluster, opened_ms: u64, sender: watch::Sender<Option<Refusal>>) {
        let part_ms = self.ttl_ms / RENEW_DIVISOR;
        let mut next_ms = opened_ms + part_ms;
        let mut last_failure = None;
        loop {
            let lost_ms = self.until_ms.saturating_sub(self.ttl_ms / STOP_MARGIN_DIVISOR);
            self.clock.sleep_until(next_ms.min(lost_ms)).await;
            let sent_ms = self.clock.now_ms();
            if sent_ms >= lost_ms {
                sender.send_replace(Some(self.expired(last_failure.as_ref())));
                return;
            }
            let request = v1::KeepAliveRequest { sessions: vec![self.key] };
            let answer = cluster.call(|link| {
                let request = request.clone();
                async move { services::locks(link).keep_alive(request).await }
            });
            // Abandon a hung call and start a new one.
            let timeout = self.clock.sleep_until((sent_ms + part_ms).min(lost_ms));
            tokio::select! {
                biased;
                answer = answer => match answer {
                    Ok(answer) if answer.acknowledged.contains(&self.key) && !answer.broken.is_empty() => {
                        sender.send_replace(answer.broken.last().map(broken));
                        return;
                    }
                    Ok(answer) if answer.acknowledged.contains(&self.key) => {
                        self.until_ms = sent_ms + self.ttl_ms;
                        next_ms = sent_ms + part_ms;
                        last_failure = None;
                    }
                    Ok(_) => {
                        sender.send_replace(Some(self.ended_by_cluster()));
                        return;
                    }
                    Err(failure) => {
                        tracing::warn!(session = self.key.id, %failure, "the lease was not renewed");
                        next_ms = self.clock.now_ms() + RETRY_MS;
                        last_failure = Some(failure);
                    }
                },
                () = timeout => {
                    tracing::warn!(session = self.key.id, "the lease renewal timed out");
                    next_ms = self.clock.now_ms();
                }
            }
        }
    }

    fn ended_by_cluster(&self) -> Refusal {
        let message = format!("the cluster ended session {}: its lease expired without a renewal", self.key.id);
        Refusal::new(Class::Precondition, Reason::SessionLost, message)
    }

    fn expired(&self, last: Option<&Error>) -> Refusal {
        let why = last.map(|failure| format!(": {}", failure.refusal.message)).unwrap_or_default();
        let message = format!(
            "the lease of session {} expired after {} s without a renewal{why}",
            self.key.id,
            self.ttl_ms / 1000
        );
        Refusal::new(Class::Precondition, Reason::SessionLost, message)
    }
}
