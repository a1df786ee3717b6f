//! Tests no-op transactions from the client's call through the worker's stream to the result.

use crate::fixture;
use fixture::Fixture;
use fixture::begun;
use fixture::header_with_id;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::Done;
use sdm_proto::wire::internal::v1::assignment::Order;
use sdm_proto::wire::internal::v1::report::Outcome;
use sdm_proto::wire::v1;

const ID: &str = "0b9e2a2c-6f4b-4a4e-8d8e-1f2a3b4c5d6e";

async fn noop(fixture: &Fixture, id: &str, name: &str, wait_ms: u64) -> Result<v1::Transaction, Refusal> {
    let request = v1::BeginNoopRequest { header: header_with_id(id), resource: name.into(), wait_ms };
    begun(fixture.transactions().begin_noop(request).await, |response| response.transaction)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noop_returns_after_worker_report_commits_it() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let (requested, ()) = tokio::join!(noop(&fixture, ID, "user/bench/7", 60_000), async {
        let assignment = worker.only_assignment().await;
        assert!(matches!(assignment.order, Some(Order::Noop(_))), "{assignment:?}");
        worker.report(&assignment.token, Outcome::Done(Done::default())).await;
    });
    let txn = requested.unwrap();
    assert_eq!((txn.id.as_str(), txn.kind.as_str(), txn.phase.as_str()), (ID, "noop", "committed"));
    assert_eq!(txn.objects, ["user/bench/7"]);
    // The same request again: the same answer, and nothing for the worker to do.
    assert_eq!(noop(&fixture, ID, "bench/7", 0).await.unwrap(), txn);
    assert_eq!(noop(&fixture, ID, "bench/8", 0).await.unwrap_err().reason, "REQUEST_ID_REUSED");
    assert_eq!(fixture.locks().list_locks(v1::ListLocksRequest::default()).await.unwrap().into_inner().items, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noop_without_wait_returns_at_once_and_without_worker_is_refused() {
    let fixture = Fixture::with_stopped_clock().await;
    let refusal = noop(&fixture, "", "bench/7", 60_000).await.unwrap_err();
    assert_eq!(refusal.reason, "NO_LIVE_WORKER");
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let txn = noop(&fixture, "", "bench/7", 0).await.unwrap();
    assert_eq!(txn.phase, "running");
    assert!(txn.phase_reason.contains("worker a"), "{}", txn.phase_reason);
    let assignment = worker.only_assignment().await;
    worker.report(&assignment.token, Outcome::Done(Done::default())).await;
    assert_eq!(fixture.outcome(&txn.id).await.phase, "committed");
    assert_eq!(noop(&fixture, "", "disk/7", 0).await.unwrap_err().reason, "BAD_RESOURCE");
}
