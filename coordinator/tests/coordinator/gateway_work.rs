//! Tests worker assignments and reports against a real member and its garbage collector.

use crate::fixture;
use fixture::Fixture;
use fixture::until;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use fixture::worker::success;
use sdm_proto::wire::internal::v1::Checkpoint;
use sdm_proto::wire::internal::v1::Failed;
use sdm_proto::wire::internal::v1::assignment::Order;
use sdm_proto::wire::internal::v1::report::Outcome;
use sdm_proto::wire::v1;
use sdm_test_support::clock::SimulatedClock;

async fn ask_for_domain(fixture: &Fixture, name: &str) -> String {
    let request = v1::CreateDomainRequest {
        header: None,
        name: name.into(),
        path: format!("/srv/{name}"),
        local: true,
        ..Default::default()
    };
    fixture.domains().create_domain(request).await.unwrap().into_inner().transaction.unwrap().id
}

/// Creates two domains and a disk through this worker.
async fn set_up(fixture: &Fixture, worker: &mut FakeWorker) {
    for domain in ["nfs1", "nfs2"] {
        ask_for_domain(fixture, domain).await;
        let assignment = worker.only_assignment().await;
        worker.report(&assignment.token, success(&assignment)).await;
        let count = if domain == "nfs1" { 1 } else { 2 };
        let set = worker.set_where(|set| set.domains.len() == count && set.items.is_empty()).await;
        worker.reach_all(&set).await;
    }
    let begun = fixture.create_disk("web-01", None).await.unwrap();
    let assignment = worker.only_assignment().await;
    worker.report(&assignment.token, success(&assignment)).await;
    worker.set_where(|set| set.items.is_empty()).await;
    assert_eq!(fixture.outcome(&begun.id).await.phase, "committed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_commits_and_removes_assignment() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let id = ask_for_domain(&fixture, "nfs1").await;
    let assignment = worker.only_assignment().await;
    assert_eq!((assignment.transaction_id.as_str(), assignment.attempt), (id.as_str(), 1));
    let Some(Order::CreateDomain(order)) = &assignment.order else { panic!("a domain, not {assignment:?}") };
    assert_eq!(order.domain.as_ref().unwrap().path, "/srv/nfs1");
    worker.report(&assignment.token, success(&assignment)).await;
    let set = worker.set_where(|set| set.items.is_empty()).await;
    assert_eq!(set.domains.len(), 1, "from now on it looks at the new domain");
    assert_eq!(fixture.outcome(&id).await.phase, "committed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_report_is_answered_with_current_assignments() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    ask_for_domain(&fixture, "nfs1").await;
    let assignment = worker.only_assignment().await;
    worker.report(&assignment.token, success(&assignment)).await;
    let first = worker.set_where(|set| set.items.is_empty()).await;
    // The worker repeats a report whose acknowledgement it missed.
    worker.report(&assignment.token, success(&assignment)).await;
    let again = worker.set_where(|set| set.items.is_empty()).await;
    assert_eq!((&again.items, &again.domains), (&first.items, &first.domains));
    assert!(again.applied_index > first.applied_index);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_checkpoints_commits_and_source_is_collected() {
    let fixture = Fixture::open().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    set_up(&fixture, &mut worker).await;
    let before = fixture.disk("web-01").await.unwrap();
    let begun = fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    let assignment = worker.only_assignment().await;
    worker
        .report(&assignment.token, Outcome::Checkpoint(Checkpoint { durable_bytes: 1 << 19, ..Checkpoint::default() }))
        .await;
    until("the checkpoint is recorded", async || {
        let txn = fixture.transaction(&begun.id).await.unwrap();
        (txn.phase_reason == "copying on worker a, 50 % copied").then_some(())
    })
    .await;
    worker.report(&assignment.token, success(&assignment)).await;
    assert_eq!(fixture.outcome(&begun.id).await.phase, "committed");
    let after = fixture.disk("web-01").await.unwrap();
    assert_eq!((after.domain.as_str(), &after.id), ("nfs2", &before.id));

    let deletion = worker.set_where(|set| matches!(set.items.as_slice(), [one] if one.token != assignment.token)).await;
    let Some(Order::Delete(order)) = &deletion.items[0].order else { panic!("a deletion, not {deletion:?}") };
    assert_eq!(order.placement_id, before.placement_id);
    worker.report(&deletion.items[0].token, success(&deletion.items[0])).await;
    until("the garbage is gone", async || fixture.list_garbage().await.is_empty().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_attempt_is_retried_with_new_token_and_leaves_garbage() {
    let clock = SimulatedClock::default();
    let fixture = Fixture::open_on(Some(clock.clone())).await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    set_up(&fixture, &mut worker).await;
    let begun = fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    let first = worker.only_assignment().await;
    let failed = Failed { reason: "EIO".into(), message: "read failed".into(), hint: String::new() };
    worker.report(&first.token, Outcome::Failed(failed)).await;
    until("the failure is recorded", async || {
        let txn = fixture.transaction(&begun.id).await.unwrap();
        (!txn.last_error.is_empty()).then_some(())
    })
    .await;
    // Longer than the delay of the first retry, and shorter than the worker's lease.
    clock.advance(5_000);
    let is_copy = |order: &Option<Order>| matches!(order, Some(Order::Copy(_)));
    let set = worker.set_where(|set| set.items.iter().any(|item| is_copy(&item.order) && item.attempt == 2)).await;
    let second = set.items.into_iter().find(|item| is_copy(&item.order)).unwrap();
    assert_ne!(second.token, first.token);
    let txn = fixture.transaction(&begun.id).await.unwrap();
    assert!(txn.last_error.contains("read failed [EIO]"), "{}", txn.last_error);
    let garbage = fixture.list_garbage().await;
    assert!(garbage.iter().any(|row| row.kind == "closed-attempt" && row.transaction_id == begun.id), "{garbage:?}");
    worker.report(&second.token, success(&second)).await;
    assert_eq!(fixture.outcome(&begun.id).await.phase, "committed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_gets_the_same_work_again_over_a_new_stream() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    set_up(&fixture, &mut worker).await;
    fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    let before = worker.only_assignment().await;
    drop(worker);
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    assert_eq!(worker.only_assignment().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_on_a_worker_of_the_first_release_cannot_be_paused() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut old = hello("a");
    old.feature_level = 0;
    old.obeys_limits = false;
    let mut worker = FakeWorker::connect(&fixture, old).await.unwrap();
    set_up(&fixture, &mut worker).await;
    let request =
        v1::MoveDiskRequest { header: None, disk: "web-01".into(), to_domain: "nfs2".into(), keep_sharing: false };
    fixture.disks().move_disk(request).await.unwrap();
    let pause = v1::PauseJobRequest { header: None, job: "web-01".into() };
    let refusal = sdm_proto::status::from_status(&fixture.jobs().pause_job(pause).await.unwrap_err());
    assert_eq!(refusal.reason, "WORKER_TOO_OLD");

    let limit = v1::LimitDomainRequest { header: None, domain: "nfs2".into(), limit_bytes_per_second: 1 << 20 };
    fixture.domains().limit_domain(limit).await.unwrap();
    let job =
        fixture.jobs().get_job(v1::GetJobRequest { job: "web-01".into() }).await.unwrap().into_inner().job.unwrap();
    let throttle = job.throttle.unwrap();
    assert_eq!(
        (job.state.as_str(), throttle.ignored_by.as_str(), throttle.allowed_bytes_per_second),
        ("running", "a", 0)
    );
}
