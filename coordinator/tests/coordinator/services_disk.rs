//! Tests the public services against a real member: retries, name lookup, waiting, watching and garbage collection.

use crate::fixture;
use fixture::Fixture;
use fixture::TIMEOUT;
use fixture::begun;
use fixture::data_service;
use fixture::header_with_id;
use fixture::until;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_test_support::clock::SimulatedClock;

const REQUEST: &str = "6b1e0000-1111-4222-8333-444444444444";
const OTHER_REQUEST: &str = "6b1e0000-1111-4222-8333-555555555555";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_gets_recorded_response_despite_name_changes() {
    let (fixture, _gate) = Fixture::with_domains(None).await;
    let disk = fixture.make_disk("web-01").await;
    let deleted = fixture.delete_disk("web-01", header_with_id(REQUEST)).await.unwrap();
    assert_eq!((deleted.id.as_str(), deleted.phase.as_str()), (REQUEST, "committed"));
    // The disk is gone, and its name now belongs to another disk.
    let another = fixture.make_disk("web-01").await;
    assert_ne!(another.id, disk.id);
    let again = fixture.delete_disk("web-01", header_with_id(REQUEST)).await.unwrap();
    assert_eq!((again.phase.as_str(), &again.outcome), ("committed", &deleted.outcome));
    assert_eq!(fixture.disk("web-01").await.unwrap().id, another.id);
    // A different request with the same id is not treated as a retry.
    let refusal = fixture.delete_disk(&another.id, header_with_id(REQUEST)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "REQUEST_ID_REUSED"));
}

/// The most that one entry advances the cluster clock.
const CLOCK_STEP_MS: u64 = 120_000;
const DAY_MS: u64 = 86_400_000;

/// A retry after the result of the first request was forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_with_expired_result_is_refused_and_keeps_new_disk() {
    let clock = SimulatedClock::default();
    let (fixture, _gate) = Fixture::with_domains(Some(clock.clone())).await;
    fixture.make_disk("web-01").await;
    let deleted = fixture.delete_disk("web-01", None).await.unwrap();
    assert_eq!(deleted.phase, "committed");
    let another = fixture.make_disk("web-01").await;
    // Advance the clock by the largest step per entry, for up to two days. One day should be enough.
    let mut forgotten = false;
    for entry in 1..=2 * DAY_MS / CLOCK_STEP_MS {
        clock.advance(CLOCK_STEP_MS);
        let refusal = fixture.create_disk("web-01", None).await.unwrap_err();
        assert_eq!(refusal.reason, "DISK_EXISTS");
        if entry % 100 == 0 {
            let known = fixture.transaction(&deleted.id).await;
            forgotten = known.is_err_and(|refusal| refusal.reason == "TXN_NOT_FOUND");
        }
        if forgotten {
            break;
        }
    }
    assert!(forgotten, "its result is remembered for longer than two days");
    let refusal = fixture.delete_disk("web-01", header_with_id(&deleted.id)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "REQUEST_TOO_OLD"));
    assert!(refusal.hint.as_str().contains("new request id"), "{refusal}");
    assert_eq!(fixture.disk("web-01").await.unwrap().id, another.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recorded_refusal_is_repeated_and_asks_for_new_id() {
    let (fixture, _gate) = Fixture::with_domains(None).await;
    fixture.make_disk("web-01").await;
    let refusal = fixture.create_disk("web-01", header_with_id(REQUEST)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "DISK_EXISTS"));
    fixture.delete_disk("web-01", None).await.unwrap();
    let again = fixture.create_disk("web-01", header_with_id(REQUEST)).await.unwrap_err();
    assert_eq!(again.reason, "DISK_EXISTS");
    assert!(again.hint.as_str().contains("new request id"), "{}", again.hint);
    assert!(fixture.create_disk("web-01", header_with_id(OTHER_REQUEST)).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_requests_are_refused_before_anything_is_recorded() {
    let (fixture, _gate) = Fixture::with_domains(None).await;
    let create = async |request: v1::CreateDiskRequest| {
        begun(fixture.disks().create_disk(request).await, |response| response.transaction).unwrap_err()
    };
    let good = || v1::CreateDiskRequest {
        header: None,
        name: "web-01".into(),
        domain: "nfs1".into(),
        size: 4096,
        format: v1::DiskFormat::Raw as i32,
        ..v1::CreateDiskRequest::default()
    };
    for (request, class, reason) in [
        (v1::CreateDiskRequest { name: "a/b".into(), ..good() }, Class::Invalid, "BAD_NAME"),
        (v1::CreateDiskRequest { size: 0, ..good() }, Class::Invalid, "SIZE_ZERO"),
        (v1::CreateDiskRequest { size: u64::MAX, ..good() }, Class::Invalid, "SIZE_TOO_LARGE"),
        (v1::CreateDiskRequest { format: 0, ..good() }, Class::Invalid, "BAD_FORMAT"),
        (v1::CreateDiskRequest { header: header_with_id("7"), ..good() }, Class::Invalid, "BAD_REQUEST_ID"),
        (v1::CreateDiskRequest { domain: "nfs9".into(), ..good() }, Class::NotFound, "DOMAIN_NOT_FOUND"),
    ] {
        let refusal = create(request).await;
        assert_eq!((refusal.class, refusal.reason.as_str()), (class, reason));
        assert!(!refusal.hint.is_empty(), "{refusal}");
    }
    assert_eq!(fixture.disk("web-01").await.unwrap_err().reason, "DISK_NOT_FOUND");
    assert_eq!(fixture.transaction(REQUEST).await.unwrap_err().reason, "TXN_NOT_FOUND");
    assert_eq!(fixture.transaction("7").await.unwrap_err().reason, "BAD_REQUEST_ID");
    let open = fixture
        .transactions()
        .list_transactions(v1::ListTransactionsRequest { open_only: true, ..Default::default() })
        .await;
    assert_eq!(open.unwrap().into_inner().items, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_command_on_disk_waits_or_names_holder() {
    let (fixture, gate) = Fixture::with_domains(None).await;
    fixture.make_disk("web-01").await;
    gate.send_replace(false);
    let request =
        v1::ExportDiskRequest { header: header_with_id(REQUEST), disk: "web-01".into(), ..Default::default() };
    let export = begun(fixture.disks().export_disk(request).await, |response| response.transaction).unwrap();
    assert_eq!(export.phase, "running");
    assert!(export.transfer.is_some());
    let no_wait = v1::MutationHeader { no_wait_lock: true, ..Default::default() };
    let refusal = fixture.delete_disk("web-01", Some(no_wait)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "LOCKED"));
    assert!(refusal.blockers.iter().any(|blocker| blocker.description.as_str().contains(REQUEST)), "{refusal}");
    let waiting = fixture.delete_disk("web-01", None).await.unwrap();
    assert_eq!(waiting.phase, "waiting");
    assert!(waiting.phase_reason.contains(REQUEST), "{}", waiting.phase_reason);
    let locks = fixture.locks().list_locks(v1::ListLocksRequest::default()).await.unwrap().into_inner().items;
    let states: Vec<&str> = locks.iter().map(|lock| lock.state.as_str()).collect();
    assert_eq!(states, ["held", "waiting"]);
    gate.send_replace(true);
    assert_eq!(fixture.outcome(&waiting.id).await.phase, "committed");
    assert_eq!(fixture.outcome(REQUEST).await.phase, "committed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_reports_each_change_and_ends_with_outcome() {
    let (fixture, gate) = Fixture::with_domains(None).await;
    fixture.make_disk("web-01").await;
    gate.send_replace(false);
    let moving = fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    let request = v1::WatchTransactionRequest { id: moving.id.clone() };
    let mut updates = fixture.transactions().watch_transaction(request).await.unwrap().into_inner();
    let first = updates.message().await.unwrap().unwrap().transaction.unwrap();
    assert_eq!((first.phase.as_str(), first.attempt.unwrap().worker.as_str()), ("running", "a"));
    gate.send_replace(true);
    let mut last = v1::Transaction::default();
    while let Some(update) = tokio::time::timeout(TIMEOUT, updates.message()).await.expect("it ends").unwrap() {
        last = update.transaction.unwrap();
    }
    assert_eq!(last.phase, "committed");
    let unknown = v1::WatchTransactionRequest { id: REQUEST.into() };
    let refusal = sdm_proto::status::from_status(&fixture.transactions().watch_transaction(unknown).await.unwrap_err());
    assert_eq!(refusal.reason, "TXN_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_watch_sends_heartbeats_and_ends_when_member_closes() {
    let (fixture, gate) = Fixture::with_domains(None).await;
    fixture.make_disk("web-01").await;
    gate.send_replace(false);
    let moving = fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    let request = v1::WatchTransactionRequest { id: moving.id.clone() };
    let mut updates = fixture.transactions().watch_transaction(request).await.unwrap().into_inner();
    for _ in 0..2 {
        let update = tokio::time::timeout(TIMEOUT, updates.message()).await.expect("a heartbeat").unwrap().unwrap();
        assert_eq!(update.transaction.unwrap().phase, "running");
    }
    fixture.close().await;
    let end = async { while let Ok(Some(_)) = updates.message().await {} };
    tokio::time::timeout(TIMEOUT, end).await.expect("the watch ends with its member");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pagination_reaches_last_page() {
    let (fixture, _gate) = Fixture::with_domains(None).await;
    let mut created = Vec::new();
    for number in 0..5 {
        created.push(fixture.make_disk(&format!("web-{number}")).await.id);
    }
    let mut listed = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = Some(v1::PageRequest { page_size: 2, page_token });
        let request = v1::ListDisksRequest { page, domain: "nfs1".into(), ..Default::default() };
        let response = fixture.disks().list_disks(request).await.unwrap().into_inner();
        assert!(response.items.len() <= 2);
        listed.extend(response.items.into_iter().map(|disk| disk.id));
        page_token = response.page.unwrap().next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    created.sort_unstable();
    assert_eq!(listed, created);
    let other_domain = v1::ListDisksRequest { domain: "nfs2".into(), ..Default::default() };
    assert_eq!(fixture.disks().list_disks(other_domain).await.unwrap().into_inner().items, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requested_collection_names_what_to_wait_for() {
    let (fixture, _gate) = Fixture::with_domains(None).await;
    fixture.make_disk("web-01").await;
    fixture.delete_disk("web-01", None).await.unwrap();
    let collection = fixture.garbage().run_collection(v1::RunCollectionRequest::default()).await.unwrap().into_inner();
    let left = until("the listed garbage is deleted", async || {
        let left = fixture.list_garbage().await;
        left.iter().all(|row| !collection.garbage_ids.contains(&row.id)).then_some(left)
    })
    .await;
    assert_eq!(left, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_returns_worker_and_upload_ticket() {
    let (fixture, gate) = Fixture::with_domains(None).await;
    gate.send_replace(false);
    let request = v1::ImportDiskRequest {
        header: header_with_id(REQUEST),
        name: "db-01".into(),
        domain: "nfs1".into(),
        format: v1::DiskFormat::Raw as i32,
        file_size: 1 << 20,
        allocated_bytes: 4096,
        ..Default::default()
    };
    let import =
        async || begun(fixture.disks().import_disk(request.clone()).await, |response| response.transaction).unwrap();
    let transfer = import().await.transfer.unwrap();
    assert_eq!(transfer.address, "a:7401");
    assert!(!transfer.ticket.is_empty() && !transfer.token.is_empty() && !transfer.volume_id.is_empty());
    // The same request from another client takes over the import.
    assert_eq!(import().await.transfer, Some(transfer));
    let jobs = fixture.jobs().list_jobs(v1::ListJobsRequest::default()).await.unwrap().into_inner().items;
    assert_eq!((jobs.len(), jobs[0].state.as_str()), (1, "waiting for sender"));
    gate.send_replace(true);
    assert_eq!(fixture.outcome(REQUEST).await.phase, "committed");
    assert!(import().await.transfer.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_waits_for_the_outcome_only_as_long_as_requested() {
    let (fixture, gate) = Fixture::with_domains(None).await;
    let header = |outcome_wait_ms| Some(v1::MutationHeader { outcome_wait_ms, ..Default::default() });
    // On a loaded machine, one creation can take longer than the longest wait.
    let mut number = 0;
    until("a response with the outcome", async || {
        number += 1;
        let created = fixture.create_disk(&format!("web-{number}"), header(u32::MAX)).await.unwrap();
        (created.phase == "committed").then_some(())
    })
    .await;
    gate.send_replace(false);
    let moving = fixture.move_disk(&format!("web-{number}"), "nfs2", header(20)).await.unwrap();
    assert_eq!(moving.phase, "running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_worker_does_not_let_a_request_skip_the_check_of_its_files() {
    let fixture = Fixture::open().await;
    let (_gate, jobs_end) = tokio::sync::watch::channel(true);
    let worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    data_service::serve(&fixture, &worker, "a").await;
    tokio::spawn(worker.complete_all(jobs_end));
    fixture.make_domain("nfs1").await;
    let volume = fixture.make_disk("web-01").await.volumes.remove(0).id;
    let header = Some(v1::MutationHeader { reason: "repaired".into(), ..Default::default() });
    let request = v1::SetVolumeLegalityRequest { header, volume, legal: true };
    let answer = begun(fixture.volumes().set_volume_legality(request).await, |answer| answer.transaction);
    assert_eq!(answer.unwrap_err().reason, "WORKER_BUSY");
}
