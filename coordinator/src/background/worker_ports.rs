//! Checks that this member can connect to each live worker. A worker opens its session by itself, so it stays live behind
//! a firewall that blocks its port, while imports, exports and copies from it fail.

use crate::consensus::core::Core;
use crate::request::worker_call;
use futures_util::StreamExt;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::GetProgressRequest;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between rounds. Each round calls the new workers and those that failed.
const INTERVAL: Duration = Duration::from_secs(7);

/// One round in this many calls all workers.
const FULL_ROUND_EVERY: u64 = 8;

/// This many failures in a row span more than a lease, so a worker that has just died is not reported.
const FAILURES_REPORTED: u32 = 3;

const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const CALLS_AT_ONCE: usize = 32;

/// How long a warning is shown, which is longer than a round. It ends earlier if a call succeeds or the session ends.
const SHOWN_MS: u64 = 600_000;

/// The failures in a row, by worker and session.
type Failures = BTreeMap<(WorkerId, u64), u32>;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let rounds = async {
        let mut failures = Failures::new();
        for number in 0..=u64::MAX {
            tokio::time::sleep(INTERVAL).await;
            failures = round(&core, &failures, number.is_multiple_of(FULL_ROUND_EVERY)).await;
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

async fn round(core: &Core, before: &Failures, is_full: bool) -> Failures {
    let mut failures = Failures::new();
    let mut due = Vec::new();
    for worker in core.view().state.workers.values() {
        let Some(key) = worker.session.map(|session| (worker.identity.id, session)) else { continue };
        failures.insert(key, 0);
        let is_new_or_failing = before.get(&key) != Some(&0);
        if is_full || is_new_or_failing {
            due.push((key, worker.identity.address.clone()));
        }
    }
    let calls = futures_util::stream::iter(due).map(|(key, address)| async move {
        let call =
            async |mut client: worker_call::WorkerClient| client.get_progress(GetProgressRequest::default()).await;
        let answer = worker_call::ask_for(ANSWER_WITHIN, core, key.0, &address, call).await;
        (key, address, answer)
    });
    let observations = &core.inner.observations;
    for (key, address, answer) in calls.buffer_unordered(CALLS_AT_ONCE).collect::<Vec<_>>().await {
        let Err(refusal) = answer else { continue };
        let count = before.get(&key).map_or(1, |count| count.saturating_add(1));
        failures.insert(key, count);
        if count >= FAILURES_REPORTED {
            observations.record(
                &key.0.to_string(),
                &problem(core, key.0, &address, refusal),
                core.clock().now_ms(),
                SHOWN_MS,
            );
        }
    }
    for key @ (worker, _) in before.keys() {
        let still_fails = failures.get(key).is_some_and(|count| *count > 0);
        if !still_fails {
            observations.clear(Reason::WorkerUnreachable, &worker.to_string());
        }
    }
    failures
}

fn problem(core: &Core, worker: WorkerId, address: &str, cause: Refusal) -> Refusal {
    if cause.message.as_str().contains(address) {
        return Refusal { reason: Reason::WorkerUnreachable.into(), ..cause };
    }
    let member = core.member_name();
    let name = core.view().state.worker_label(worker);
    let message = format!("member {member} cannot call worker {name} at {address}: {}", cause.message);
    Refusal::new(Class::Unavailable, Reason::WorkerUnreachable, message).hint(cause.hint)
}
