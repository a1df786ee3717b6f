//! A client that creates domains on paths that no worker reaches. Each transaction is refused in the log entry that
//! starts it, and that refusal must stay recorded under the request id after a fault.

use super::Answer;
use super::Endpoints;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::KnownTxn;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::domains;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const EXPECTED: Reason = Reason::NoWorkerForPath;

const TIMEOUT: Duration = Duration::from_secs(60);

pub struct TxnClient {
    number: usize,
    endpoints: Endpoints,
    history: Arc<History>,
    random: StdRng,
    names: u64,
}

impl TxnClient {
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
        let name = format!("chaos-{}-{}", self.number, self.names);
        let id = sdm_client::new_request_id();
        self.history.record().request_ids.insert(id.clone());
        let process = format!("txn-{}", self.number);
        self.history.event("invoke", &process, "begin", &id, json!(name));
        let timeout = if self.random.random_range(0..4) == 0 { Duration::ZERO } else { TIMEOUT };
        let (answer, again) = self.send(&id, &name, timeout).await;
        let mut record = self.history.record();
        match &answer {
            Answer::Unknown(_) => record.counts.unknown += 1,
            _ => record.counts.acknowledged += 1,
        }
        record.counts.repeated += u64::from(again && !matches!(answer, Answer::Unknown(_)));
        match answer {
            Answer::Refused(refusal) if refusal.reason == EXPECTED => {
                let phase = "refused".to_owned();
                record.txn_answered(KnownTxn { id: id.clone(), name, phase, reason: refusal.reason, revision: None });
                drop(record);
                self.history.event("ok", &process, "begin", &id, json!(EXPECTED));
            }
            Answer::Unknown(why) => {
                drop(record);
                self.history.event("info", &process, "begin", &id, json!(why));
            }
            other => {
                record
                    .violated(Guarantee::Idempotent, format!("new request {id} got the unexpected response {other:?}"));
                drop(record);
                self.history.event("info", &process, "begin", &id, json!(format!("{other:?}")));
            }
        }
    }

    /// Resends an earlier request, either unchanged or with another name under the same id.
    async fn repeat(&mut self) {
        let known: Option<KnownTxn> = {
            let record = self.history.record();
            // The most recent requests are the most likely to be lost.
            let reach = record.txns.len().min(200);
            let back = if reach == 0 { 0 } else { self.random.random_range(0..reach) };
            record.txns.iter().rev().nth(back).cloned()
        };
        let Some(known) = known else { return };
        let other_name = self.random.random_range(0..3) == 0;
        let (name, expected) = if other_name {
            (format!("{}-other", known.name), Reason::RequestIdReused.as_ref())
        } else {
            (known.name.clone(), known.reason.as_str())
        };
        let process = format!("txn-{}", self.number);
        if !other_name {
            self.history.event("invoke", &process, "repeat", &known.id, json!({ "id": known.id }));
        }
        let (answer, _) = self.send(&known.id, &name, TIMEOUT).await;
        if !other_name {
            let (kind, reply) = match &answer {
                Answer::Refused(refusal) => ("ok", json!(refusal.reason)),
                Answer::Unknown(why) => ("info", json!(why)),
                other => ("ok", json!(format!("{other:?}"))),
            };
            self.history.event(kind, &process, "repeat", &known.id, reply);
        }
        self.history.record().counts.compared += 1;
        match answer {
            Answer::Refused(refusal) if refusal.reason == expected => {}
            Answer::Unknown(_) => {}
            other => {
                let what = format!("request {} was repeated as {name} and got {other:?}", known.id);
                self.history.violated(Guarantee::Idempotent, what);
            }
        }
    }

    async fn send(&mut self, id: &str, name: &str, timeout: Duration) -> (Answer<v1::CreateDomainResponse>, bool) {
        let request = v1::CreateDomainRequest {
            header: Some(v1::MutationHeader {
                request_id: id.to_owned(),
                no_wait_lock: true,
                initiator: format!("chaos-tests client {}", self.number),
                ..v1::MutationHeader::default()
            }),
            name: name.to_owned(),
            path: format!("/nobody/reaches/{name}"),
            local: true,
            ..Default::default()
        };
        let call = |channel| {
            let request = request.clone();
            async move { domains(channel).create_domain(request).await }
        };
        self.endpoints.call(timeout, call).await
    }
}
