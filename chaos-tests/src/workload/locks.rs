//! A client that acquires and releases locks under one session, one request at a time. After a fault, the locks that it
//! still holds must exist with the same tokens.

use super::Answer;
use super::Endpoints;
use crate::history::Grant;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::PendingRequest;
use crate::history::Repeatable;
use crate::history::RequestKind;
use crate::history::SHARED;
use crate::history::is_shared;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::locks;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// The longest lease that the cluster allows, which outlasts any outage in a run.
pub const TTL_MS: u64 = 600_000;

/// Roughly how many locks a client holds: enough that every fault affects many, few enough to list.
const HELD_ABOUT: usize = 40;

/// The number of resources that all clients contend for.
const SHARED_NAMES: u32 = 8;

/// How long a request is retried before the client abandons it.
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct LockClient {
    number: usize,
    endpoints: Endpoints,
    history: Arc<History>,
    random: StdRng,
    nonce: String,
    sequence: u64,
    names: u64,
    /// Power cuts that this client has seen.
    cuts: u64,
}

impl LockClient {
    pub fn new(number: usize, endpoints: Endpoints, history: Arc<History>, random: StdRng) -> Self {
        Self { number, endpoints, history, random, nonce: new_nonce(), sequence: 0, names: 0, cuts: 0 }
    }

    pub async fn step(&mut self) {
        let (session, held, last, cuts) = {
            let record = self.history.record();
            let Some(session_record) = record.sessions.get(self.number) else { return };
            (session_record.session, session_record.held.len(), session_record.last.clone(), record.cuts)
        };
        let Some(session) = session else { return self.open().await };
        let first_since_cut = std::mem::replace(&mut self.cuts, cuts) != cuts;
        let choice = self.random.random_range(0..1000);
        match last {
            Some(last) if first_since_cut || choice < 25 => self.repeat(session, last).await,
            _ if choice < 27 => self.close(session).await,
            _ if choice < 150 => self.acquire(session, true).await,
            _ if self.random.random_range(0..2 * HELD_ABOUT) >= held => self.acquire(session, false).await,
            _ => self.release(session).await,
        }
    }

    /// Abandons one request in four after the first attempt, so that histories contain unknown outcomes.
    fn retry_time(&mut self) -> Duration {
        if self.random.random_range(0..4) == 0 { Duration::ZERO } else { TIMEOUT }
    }

    fn event(&self, kind: &str, f: &str, key: &str, value: serde_json::Value) {
        self.history.event(kind, &self.number.to_string(), f, key, value);
    }

    fn counted<T>(&self, answer: &Answer<T>, again: bool) {
        let counts = &mut self.history.record().counts;
        match answer {
            Answer::Unknown(_) => counts.unknown += 1,
            _ => counts.acknowledged += 1,
        }
        counts.repeated += u64::from(again && !matches!(answer, Answer::Unknown(_)));
    }

    async fn open(&mut self) {
        let request = v1::OpenSessionRequest {
            label: format!("chaos-tests client {}", self.number),
            ttl_ms: TTL_MS,
            nonce: self.nonce.clone(),
        };
        self.event("invoke", "open", &self.nonce, json!(null));
        let call = |channel| {
            let request = request.clone();
            async move { locks(channel).open_session(request).await }
        };
        // The nonce makes the request idempotent, so it is always retried.
        let (answer, again) = self.endpoints.call(TIMEOUT, call).await;
        self.counted(&answer, again);
        match answer {
            Answer::Done(opened) => {
                let reply = json!({ "session": opened.session.map(|key| key.id), "ttl_ms": opened.ttl_ms });
                self.event("ok", "open", &self.nonce, reply);
                let mut record = self.history.record();
                if let Some(session_record) = record.sessions.get_mut(self.number) {
                    session_record.session = opened.session;
                    session_record.answered = 0;
                    session_record.last = None;
                }
                drop(record);
                self.sequence = 0;
                self.nonce = new_nonce();
            }
            Answer::Refused(refusal) => {
                self.event("fail", "open", &self.nonce, json!(refusal.reason));
                self.refused("open a session", &refusal.to_string());
            }
            Answer::Unknown(why) => self.event("info", "open", &self.nonce, json!(why)),
        }
    }

    async fn close(&mut self, session: v1::SessionKey) {
        self.event("invoke", "close", &session.id.to_string(), json!({ "session": session.id }));
        self.stop_counting_on_shared();
        let call = |channel| async move {
            let request = v1::CloseSessionRequest { session: Some(session) };
            locks(channel).close_session(request).await
        };
        let (answer, again) = self.endpoints.call(TIMEOUT, call).await;
        self.counted(&answer, again);
        match answer {
            Answer::Done(_) => {
                self.event("ok", "close", &session.id.to_string(), json!(null));
                let mut record = self.history.record();
                record.closed.insert(session.id);
                if let Some(session_record) = record.sessions.get_mut(self.number) {
                    *session_record = Default::default();
                }
            }
            Answer::Refused(refusal) => {
                self.event("fail", "close", &session.id.to_string(), json!(refusal.reason));
                self.refused("close its session", &refusal.to_string());
            }
            // The next step closes it again. Until then, its locks are in an unknown state.
            Answer::Unknown(why) => {
                self.event("info", "close", &session.id.to_string(), json!(why));
                self.history
                    .violated(Guarantee::Serves, format!("client {} cannot close its session: {why}", self.number));
            }
        }
    }

    fn stop_counting_on_shared(&self) {
        let mut record = self.history.record();
        let held: Vec<String> = match record.sessions.get(self.number) {
            Some(session_record) => session_record.held.values().map(|grant| grant.resource.clone()).collect(),
            None => return,
        };
        for resource in held {
            record.begin_release(self.number, &resource);
        }
    }

    async fn acquire(&mut self, session: v1::SessionKey, shared: bool) {
        let resource = if shared {
            format!("{SHARED}{}", self.random.random_range(0..SHARED_NAMES))
        } else {
            self.names += 1;
            format!("user/chaos/{}/{}/{}", session.id, self.number, self.names)
        };
        self.sequence += 1;
        let sequence = self.sequence;
        let floor = self.history.record().newest_token();
        self.event("invoke", "acquire", &resource, json!({ "session": session.id, "sequence": sequence }));
        let timeout = self.retry_time();
        let (answer, again) = self.send_acquire(session, sequence, &resource, timeout).await;
        self.counted(&answer, again);
        match answer {
            Answer::Done(granted) => match self.grant_of(&granted, &resource) {
                Some(grant) => self.was_granted(sequence, grant, floor),
                None => {
                    self.event("info", "acquire", &resource, json!("malformed response"));
                    self.refused("acquire", &format!("malformed response: {granted:?}"));
                }
            },
            Answer::Refused(refusal) => {
                self.event("fail", "acquire", &resource, json!(refusal.reason));
                self.answered(sequence, None);
                // No other client can hold a resource whose name was just generated.
                if !(is_shared(&resource) && refusal.reason == Reason::Locked) {
                    self.refused(&format!("acquire {resource}"), &refusal.to_string());
                }
            }
            Answer::Unknown(why) => {
                self.event("info", "acquire", &resource, json!(why));
                self.unsure(PendingRequest { sequence, requested: RequestKind::Acquire { resource, floor } });
            }
        }
    }

    async fn send_acquire(
        &mut self,
        session: v1::SessionKey,
        sequence: u64,
        resource: &str,
        timeout: Duration,
    ) -> (Answer<v1::AcquireResponse>, bool) {
        let request = v1::AcquireRequest {
            session: Some(session),
            sequence,
            resources: vec![v1::LockedResource { resource: resource.to_owned(), mode: "X".to_owned() }],
            wait_ms: 0,
            why: "chaos-tests".to_owned(),
        };
        let call = |channel| {
            let request = request.clone();
            async move { locks(channel).acquire(request).await }
        };
        self.endpoints.call(timeout, call).await
    }

    fn grant_of(&self, granted: &v1::AcquireResponse, resource: &str) -> Option<Grant> {
        let token: Token = granted.token.parse().ok()?;
        Some(Grant { lock: granted.lock_id.clone(), token, resource: resource.to_owned() })
    }

    fn was_granted(&self, sequence: u64, grant: Grant, floor: Token) {
        self.event("ok", "acquire", &grant.resource, json!({ "token": grant.token.to_string(), "lock": grant.lock }));
        let mut record = self.history.record();
        record.granted(self.number, &grant, floor);
        if let Some(session_record) = record.sessions.get_mut(self.number) {
            session_record.held.insert(grant.lock.clone(), grant.clone());
        }
        drop(record);
        self.answered(sequence, Some(Repeatable::Acquire(sequence, grant)));
    }

    async fn release(&mut self, session: v1::SessionKey) {
        let held: Vec<Grant> = match self.history.record().sessions.get(self.number) {
            Some(session_record) => session_record.held.values().cloned().collect(),
            None => return,
        };
        if held.is_empty() {
            return;
        }
        let Some(grant) = held.get(self.random.random_range(0..held.len())).cloned() else { return };
        self.sequence += 1;
        let sequence = self.sequence;
        let requested = json!({ "session": session.id, "sequence": sequence, "lock": grant.lock });
        self.event("invoke", "release", &grant.resource, requested);
        self.history.record().begin_release(self.number, &grant.resource);
        let timeout = self.retry_time();
        let (answer, again) = self.send_release(session, sequence, &grant.lock, timeout).await;
        self.counted(&answer, again);
        if let Some(session_record) = self.history.record().sessions.get_mut(self.number) {
            session_record.held.remove(&grant.lock);
        }
        match answer {
            Answer::Done(_) => {
                self.event("ok", "release", &grant.resource, json!(null));
                self.answered(sequence, Some(Repeatable::Release(sequence, grant)));
            }
            Answer::Refused(refusal) => {
                self.event("fail", "release", &grant.resource, json!(refusal.reason));
                self.answered(sequence, None);
                self.refused(&format!("release {} ({})", grant.lock, grant.resource), &refusal.to_string());
            }
            Answer::Unknown(why) => {
                self.event("info", "release", &grant.resource, json!(why));
                self.unsure(PendingRequest { sequence, requested: RequestKind::Release(grant) });
            }
        }
    }

    async fn send_release(
        &mut self,
        session: v1::SessionKey,
        sequence: u64,
        lock: &str,
        timeout: Duration,
    ) -> (Answer<v1::ReleaseResponse>, bool) {
        let request = v1::ReleaseRequest { session: Some(session), sequence, lock_id: lock.to_owned() };
        let call = |channel| {
            let request = request.clone();
            async move { locks(channel).release(request).await }
        };
        self.endpoints.call(timeout, call).await
    }

    /// Resends the last answered request, which must get the same response.
    async fn repeat(&mut self, session: v1::SessionKey, last: Repeatable) {
        let number = self.number;
        let (Repeatable::Acquire(_, grant) | Repeatable::Release(_, grant)) = &last;
        let key = grant.resource.clone();
        self.event("invoke", "repeat", &key, json!({ "session": session.id, "sequence": last.sequence() }));
        let mut reply = json!(null);
        let wrong = match &last {
            Repeatable::Acquire(sequence, grant) => {
                let answer = self.send_acquire(session, *sequence, &grant.resource, TIMEOUT).await.0;
                if let Answer::Done(again) = &answer {
                    reply = json!({ "token": again.token, "lock": again.lock_id });
                }
                match answer {
                    Answer::Done(again) if self.grant_of(&again, &grant.resource).as_ref() == Some(grant) => None,
                    Answer::Unknown(why) => {
                        self.event("info", "repeat", &key, json!(why));
                        return;
                    }
                    other => Some(format!("{other:?} instead of {grant:?}")),
                }
            }
            Repeatable::Release(sequence, grant) => {
                match self.send_release(session, *sequence, &grant.lock, TIMEOUT).await.0 {
                    Answer::Done(_) => None,
                    Answer::Unknown(why) => {
                        self.event("info", "repeat", &key, json!(why));
                        return;
                    }
                    other => Some(format!("{other:?} instead of the release of {grant:?}")),
                }
            }
        };
        self.event("ok", "repeat", &key, wrong.as_ref().map_or(reply, |wrong| json!(wrong)));
        self.history.record().counts.compared += 1;
        if let Some(wrong) = wrong {
            let what = format!("client {number} repeated request {} and got {wrong}", last.sequence());
            self.history.violated(Guarantee::Idempotent, what);
        }
    }

    fn answered(&self, sequence: u64, last: Option<Repeatable>) {
        if let Some(session_record) = self.history.record().sessions.get_mut(self.number) {
            session_record.answered = sequence;
            session_record.last = last;
        }
    }

    fn unsure(&self, pending: PendingRequest) {
        if let Some(session_record) = self.history.record().sessions.get_mut(self.number) {
            session_record.last = None;
            session_record.open.push(pending);
        }
    }

    /// Reports an unexpected refusal, which means that the cluster lost something it had acknowledged.
    fn refused(&self, what: &str, why: &str) {
        self.history
            .violated(Guarantee::Kept, format!("client {} was refused when it tried to {what}: {why}", self.number));
    }
}

pub fn shared_resources() -> impl Iterator<Item = String> {
    (0..SHARED_NAMES).map(|number| format!("{SHARED}{number}"))
}

fn new_nonce() -> String {
    uuid::Uuid::from_bytes(rand::random()).to_string()
}
