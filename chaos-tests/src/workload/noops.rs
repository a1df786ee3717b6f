//! A client that runs no-op transactions: a lock, one step on a worker, and a commit. An outcome must never change once
//! it has been reported.

use super::Answer;
use super::Endpoints;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::KnownTxn;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::transactions;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const WAIT_MS: u64 = 8_000;

const TIMEOUT: Duration = Duration::from_secs(60);

pub struct NoopClient {
    number: usize,
    endpoints: Endpoints,
    history: Arc<History>,
    random: StdRng,
    names: u64,
}

impl NoopClient {
    pub fn new(number: usize, endpoints: Endpoints, history: Arc<History>, random: StdRng) -> Self {
        Self { number, endpoints, history, random, names: 0 }
    }

    pub async fn step(&mut self) {
        match self.random.random_range(0..100) {
            0..8 => self.repeat().await,
            _ => self.begin().await,
        }
    }

    async fn begin(&mut self) {
        self.names += 1;
        let name = format!("user/bench/chaos-{}-{}", self.number, self.names);
        let id = sdm_client::new_request_id();
        self.history.record().request_ids.insert(id.clone());
        let process = format!("noop-{}", self.number);
        self.history.event("invoke", &process, "begin", &id, json!(name));
        let timeout = if self.random.random_range(0..4) == 0 { Duration::ZERO } else { TIMEOUT };
        let (answer, again) = self.send(&id, &name, timeout).await;
        let reply = outcome(&id, &name, &answer);
        let mut record = self.history.record();
        match &reply {
            Some(_) => record.counts.acknowledged += 1,
            None => record.counts.unknown += 1,
        }
        record.counts.repeated += u64::from(again && reply.is_some());
        let phase = reply.as_ref().map(|reply| reply.phase.clone());
        if let Some(reply) = reply {
            record.noop_answered(reply);
        } else if let Answer::Refused(refusal) = &answer {
            record.violated(Guarantee::Idempotent, format!("a new request {id} was refused: {refusal}"));
        }
        drop(record);
        let kind = if phase.is_some() { "ok" } else { "info" };
        self.history.event(kind, &process, "begin", &id, json!(phase));
    }

    /// Resends a recent request, which must get the recorded outcome.
    async fn repeat(&mut self) {
        let known: Option<KnownTxn> = {
            let record = self.history.record();
            let reach = record.noops.len().min(50);
            let back = if reach == 0 { 0 } else { self.random.random_range(0..reach) };
            record.noops.iter().rev().nth(back).cloned()
        };
        let Some(known) = known else { return };
        let (answer, _) = self.send(&known.id, &known.name, TIMEOUT).await;
        self.history.record().counts.compared += 1;
        if matches!(answer, Answer::Unknown(_)) {
            return;
        }
        let same = outcome(&known.id, &known.name, &answer).is_some_and(|again| {
            let revisions = known.revision.zip(again.revision);
            again.phase == known.phase && again.reason == known.reason && revisions.is_none_or(|(a, b)| a == b)
        });
        if !same {
            self.history
                .violated(Guarantee::Idempotent, format!("{known:?} was repeated and answered with {answer:?}"));
        }
    }

    async fn send(&mut self, id: &str, name: &str, timeout: Duration) -> (Answer<v1::BeginNoopResponse>, bool) {
        let request = v1::BeginNoopRequest {
            header: Some(v1::MutationHeader {
                request_id: id.to_owned(),
                initiator: format!("chaos-tests noop client {}", self.number),
                ..v1::MutationHeader::default()
            }),
            resource: name.to_owned(),
            wait_ms: WAIT_MS,
        };
        let call = |channel| {
            let request = request.clone();
            async move { transactions(channel).begin_noop(request).await }
        };
        self.endpoints.call(timeout, call).await
    }
}

/// The final outcome in a response, if it has one.
fn outcome(id: &str, name: &str, answer: &Answer<v1::BeginNoopResponse>) -> Option<KnownTxn> {
    let known = |phase: &str, reason: String, revision| {
        let (id, name, phase) = (id.to_owned(), name.to_owned(), phase.to_owned());
        Some(KnownTxn { id, name, phase, reason, revision })
    };
    match answer {
        Answer::Done(done) => {
            let txn = done.transaction.as_ref()?;
            let reason = txn.refusal.as_ref().map(|refusal| refusal.reason.clone()).unwrap_or_default();
            match txn.phase.as_str() {
                "committed" | "aborted" | "refused" => known(&txn.phase, reason, Some(txn.revision)),
                _ => None,
            }
        }
        Answer::Refused(refusal) if refusal.reason == Reason::NoLiveWorker => {
            known("refused", refusal.reason.clone(), None)
        }
        _ => None,
    }
}
