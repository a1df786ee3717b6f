//! A client that holds a lock under a short lease and writes to a resource with the lock's fencing token, sometimes
//! after the lease has expired. It renews by hand, so that it can renew late on purpose.
//!
//! It checks three properties:
//! - A session does not end during its lease, counted from when the last acknowledged keepalive was sent.
//! - No other client is granted the lock during that lease.
//! - Tokens order the writes, so that the resource can reject late ones.

use crate::history::Guarantee;
use crate::sim::shared::Shared;
use crate::workload::Answer;
use crate::workload::Endpoints;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::locks;
use sdm_proto::limits::lease_kept_ms;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

/// The shortest lease that the cluster allows.
const TTL: Duration = Duration::from_secs(3);

const NAMES: u32 = 2;

const PREFIX: &str = "user/lease/";

pub fn lease_resources() -> impl Iterator<Item = String> {
    (0..NAMES).map(|number| format!("{PREFIX}{number}"))
}

pub fn is_lease(resource: &str) -> bool {
    resource.starts_with(PREFIX)
}

const TIMEOUT: Duration = Duration::from_secs(2);

const WAIT_MS: u64 = 1_500;

const RENEW_EVERY: Duration = Duration::from_millis(700);

/// One keepalive in this many is sent just as the leader expires the session, at most `LATE_BY_MS` later.
const LATE_ONE_OF: u32 = 3;
const LATE_BY_MS: u64 = 60;

/// The resolution of simulated time.
const EXACT: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
struct Holder {
    client: usize,
    token: Token,
    until: Duration,
}

/// The protected resources: their holders as far as the clients know, and the newest token that wrote to each.
#[derive(Debug, Default)]
pub struct Resources(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    holders: BTreeMap<String, Holder>,
    newest: BTreeMap<String, Token>,
    /// The resource of each token, and when its grant arrived.
    arrivals: BTreeMap<Token, (String, Duration)>,
}

impl Resources {
    fn with<T>(&self, act: impl FnOnce(&mut Known) -> T) -> T {
        act(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records a grant that arrived at `now`. Returns a violation if another client's lease is still valid.
    fn granted(&self, resource: &str, holder: Holder, now: Duration) -> Option<String> {
        self.with(|known| {
            if known.arrivals.insert(holder.token, (resource.to_owned(), now)).is_some() {
                return Some(format!("token {} was granted twice", holder.token));
            }
            // A response can be so late that its lease has expired and the next holder has already received its grant.
            let later = known.arrivals.range(holder.token..).skip(1).filter(|(_, (of, _))| of == resource);
            if later.map(|(_, (_, arrived))| *arrived).min().is_some_and(|first| holder.until <= first) {
                return None;
            }
            let before = known.holders.insert(resource.to_owned(), holder.clone());
            let other = before.filter(|other| other.client != holder.client && other.until > now)?;
            Some(format!(
                "client {} was granted {resource} with {} at {now:?} while client {} holds it with {} until {:?}",
                holder.client, holder.token, other.client, other.token, other.until
            ))
        })
    }

    fn renewed(&self, resource: &str, client: usize, until: Duration) {
        self.with(|known| {
            if let Some(holder) = known.holders.get_mut(resource).filter(|holder| holder.client == client) {
                holder.until = holder.until.max(until);
            }
        });
    }

    fn release_hold(&self, resource: &str, client: usize) {
        self.with(|known| {
            if known.holders.get(resource).is_some_and(|holder| holder.client == client) {
                known.holders.remove(resource);
            }
        });
    }

    /// Returns whether the resource accepts a write with this token.
    fn write(&self, resource: &str, token: Token) -> bool {
        self.with(|known| {
            let newest = known.newest.entry(resource.to_owned()).or_insert(token);
            let taken = *newest <= token;
            *newest = token.max(*newest);
            taken
        })
    }
}

pub struct LeaseClient {
    number: usize,
    endpoints: Endpoints,
    shared: Arc<Shared>,
    resources: Arc<Resources>,
    random: StdRng,
}

impl LeaseClient {
    pub fn new(
        number: usize,
        endpoints: Endpoints,
        shared: Arc<Shared>,
        resources: Arc<Resources>,
        random: StdRng,
    ) -> Self {
        Self { number, endpoints, shared, resources, random }
    }

    fn event(&self, kind: &str, f: &str, key: &str, value: serde_json::Value) {
        self.shared.history.event(kind, &format!("lease-{}", self.number), f, key, value);
    }

    /// The true duration of a lease that lasts `shown` on this host's clock.
    fn believed(&self, shown: Duration) -> Duration {
        let host = self.shared.plan.client_names().into_iter().nth(self.number);
        self.really(shown, &host.unwrap_or_default())
    }

    /// The true time for which the leader keeps a session.
    fn kept_by_the_leader(&self) -> Duration {
        let kept = Duration::from_millis(lease_kept_ms(TTL.as_millis() as u64));
        self.really(kept, &self.shared.leader().unwrap_or_default())
    }

    /// The true time that passes while the clock of `host` advances by `shown`.
    fn really(&self, shown: Duration, host: &str) -> Duration {
        shown.mul_f64(1e6 / (1e6 + self.shared.plan.clock_fast_ppm(host) as f64))
    }

    /// Opens a session, acquires a lock, writes for a while, and closes the session.
    pub async fn step(&mut self) {
        let nonce = uuid::Uuid::from_bytes(self.random.random()).to_string();
        self.event("invoke", "open", &nonce, json!(null));
        let sent = self.shared.now();
        let call = |channel| {
            let (label, ttl_ms) = (format!("lease {}", self.number), TTL.as_millis() as u64);
            let request = v1::OpenSessionRequest { label, ttl_ms, nonce: nonce.clone() };
            async move { locks(channel).open_session(request).await }
        };
        let (answer, _) = self.endpoints.call(TIMEOUT, call).await;
        let Answer::Done(v1::OpenSessionResponse { session: Some(session), ttl_ms, .. }) = answer else {
            return self.event("info", "open", &nonce, json!(format!("{answer:?}")));
        };
        let lease = self.believed(Duration::from_millis(ttl_ms));
        self.event("ok", "open", &nonce, json!({ "session": session.id, "ttl_ms": lease.as_millis() }));
        let until = sent + lease;
        let resource = format!("{PREFIX}{}", self.random.random_range(0..NAMES));
        if let Some((lock, token, until)) = self.acquire(session, &resource, until).await {
            self.hold(session, &resource, token, until).await;
            self.release(session, &resource, &lock).await;
        }
    }

    async fn acquire(
        &mut self,
        session: v1::SessionKey,
        resource: &str,
        until: Duration,
    ) -> Option<(String, Token, Duration)> {
        let requested = json!({ "session": session.id, "sequence": 1, "wait_ms": WAIT_MS });
        self.event("invoke", "acquire", resource, requested);
        let call = |channel| {
            let locked = v1::LockedResource { resource: resource.to_owned(), mode: "X".to_owned() };
            let (session, resources) = (Some(session), vec![locked]);
            let request = v1::AcquireRequest { session, sequence: 1, resources, wait_ms: WAIT_MS, why: String::new() };
            async move { locks(channel).acquire(request).await }
        };
        let (answer, _) = self.endpoints.call(TIMEOUT, call).await;
        let Answer::Done(granted) = answer else {
            self.event("info", "acquire", resource, json!(format!("{answer:?}")));
            return None;
        };
        self.event("ok", "acquire", resource, json!({ "token": granted.token, "lock": granted.lock_id }));
        let token: Token = granted.token.parse().ok()?;
        let now = self.shared.now();
        let holder = Holder { client: self.number, token, until };
        if let Some(why) = self.resources.granted(resource, holder, now) {
            self.shared.violated(Guarantee::Tokens, why);
        }
        Some((granted.lock_id, token, until))
    }

    /// Writes while the lease is valid, and once more if it expires.
    async fn hold(&mut self, session: v1::SessionKey, resource: &str, token: Token, mut until: Duration) {
        // Sometimes long enough for a new leader to expire a lease that only the old leader renews.
        let longest = if self.random.random_range(0..3) == 0 { 20_000 } else { 8_000 };
        let for_ms = self.random.random_range(200..longest);
        let done = self.shared.now() + Duration::from_millis(for_ms);
        // After a late renewal the client renews once more, to check that the session really survived.
        let mut was_late = false;
        while (self.shared.now() < done || was_late) && self.shared.now() < until {
            self.write(resource, token);
            was_late = !was_late && self.random.random_range(0..LATE_ONE_OF) == 0;
            let pause = if was_late {
                let ended = until.saturating_sub(self.believed(TTL)) + self.kept_by_the_leader();
                ended.saturating_sub(self.shared.now()) + Duration::from_millis(self.random.random_range(0..LATE_BY_MS))
            } else {
                RENEW_EVERY
            };
            tokio::time::sleep(pause).await;
            let sent = self.shared.now();
            self.event("invoke", "keepalive", resource, json!({ "session": session.id }));
            let call = |channel| {
                let request = v1::KeepAliveRequest { sessions: vec![session] };
                async move { locks(channel).keep_alive(request).await }
            };
            let requested = tokio::time::timeout(RENEW_EVERY, self.endpoints.try_call(call)).await;
            match requested {
                Ok(Answer::Done(answer)) if answer.acknowledged.contains(&session) => {
                    self.event("ok", "keepalive", resource, json!(null));
                    until = until.max(sent + self.believed(TTL));
                    self.resources.renewed(resource, self.number, until);
                }
                Ok(Answer::Done(_)) => {
                    self.event("fail", "keepalive", resource, json!("over"));
                    self.shared.coverage().count("leases-lost");
                    let now = self.shared.now();
                    if now + EXACT < until {
                        let what =
                            format!("the session of {resource} had ended at {now:?}, but was renewed until {until:?}");
                        self.shared.violated(Guarantee::Kept, what);
                    }
                    break;
                }
                _ => {
                    self.event("info", "keepalive", resource, json!(null));
                    self.endpoints.rotate().await;
                }
            }
        }
        if self.shared.now() >= until {
            self.shared.coverage().count("leases-run-out");
            self.event("info", "run-out", resource, json!({ "token": token.to_string() }));
            tokio::time::sleep(Duration::from_millis(self.random.random_range(0..4_000))).await;
            self.write(resource, token);
        }
    }

    fn write(&self, resource: &str, token: Token) {
        if !self.resources.write(resource, token) {
            self.shared.coverage().count("late-writes-refused");
        }
    }

    async fn release(&mut self, session: v1::SessionKey, resource: &str, lock: &str) {
        let requested = json!({ "session": session.id, "lock": lock });
        self.event("invoke", "close", resource, requested);
        self.resources.release_hold(resource, self.number);
        let call = |channel| async move {
            locks(channel).close_session(v1::CloseSessionRequest { session: Some(session) }).await
        };
        let (answer, was_resent) = self.endpoints.call(TIMEOUT, call).await;
        let kind = match answer {
            Answer::Done(_) => "ok",
            Answer::Refused(_) if !was_resent => "fail",
            Answer::Refused(_) | Answer::Unknown(_) => "info",
        };
        self.event(kind, "close", resource, json!(null));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(client: usize, index: u64, until_s: u64) -> Holder {
        Holder { client, token: Token { epoch: 1, index, ordinal: 0 }, until: Duration::from_secs(until_s) }
    }

    #[test]
    fn grant_during_another_lease_is_detected() {
        let resources = Resources::default();
        assert_eq!(resources.granted("r", holder(0, 1, 5), Duration::from_secs(1)), None);
        assert!(resources.granted("r", holder(1, 2, 9), Duration::from_secs(4)).is_some());
        assert_eq!(resources.granted("r", holder(0, 3, 19), Duration::from_secs(9)), None);
        assert!(resources.granted("q", holder(1, 3, 30), Duration::from_secs(20)).is_some(), "a token twice");
    }

    #[test]
    fn late_grant_is_a_violation_only_if_its_lease_overlapped() {
        let resources = Resources::default();
        assert_eq!(resources.granted("r", holder(0, 3, 20), Duration::from_secs(9)), None);
        assert_eq!(resources.granted("r", holder(1, 1, 8), Duration::from_secs(11)), None);
        assert!(resources.granted("r", holder(2, 2, 10), Duration::from_secs(11)).is_some());
    }

    #[test]
    fn late_grant_is_checked_against_the_first_later_grant() {
        let resources = Resources::default();
        assert_eq!(resources.granted("r", holder(1, 2, 7), Duration::from_secs(5)), None);
        assert_eq!(resources.granted("r", holder(2, 3, 20), Duration::from_secs(9)), None);
        assert!(resources.granted("r", holder(0, 1, 8), Duration::from_secs(11)).is_some());
    }

    #[test]
    fn resource_refuses_stale_writes() {
        let (resources, token) = (Resources::default(), |index| Token { epoch: 1, index, ordinal: 0 });
        assert!(resources.write("r", token(4)));
        assert!(resources.write("r", token(6)));
        assert!(!resources.write("r", token(5)));
    }
}
