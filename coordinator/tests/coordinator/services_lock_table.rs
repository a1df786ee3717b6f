//! Tests the lock table, events and explanations over gRPC: catalog locks, waits, tokens in mutation headers, admin
//! requests with dry runs, and resumed event streams.

use crate::fixture;
use fixture::Fixture;
use fixture::TIMEOUT;
use futures_util::StreamExt;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::event_service_client::EventServiceClient;
use sdm_proto::wire::v1::explain_service_client::ExplainServiceClient;
use tokio::sync::watch;
use tonic::Response;
use tonic::Status;

async fn fixture_with_disk() -> (Fixture, watch::Sender<bool>) {
    let (fixture, gate) = Fixture::with_domains(None).await;
    fixture.make_disk("web-01").await;
    (fixture, gate)
}

fn answer<T>(answer: Result<Response<T>, Status>) -> Result<T, Refusal> {
    answer.map(Response::into_inner).map_err(|status| from_status(&status))
}

async fn open(fixture: &Fixture, label: &str) -> v1::SessionKey {
    let request = v1::OpenSessionRequest { label: label.into(), ttl_ms: 60_000, nonce: label.into() };
    answer(fixture.locks().open_session(request).await).unwrap().session.unwrap()
}

async fn acquire(
    fixture: &Fixture,
    session: v1::SessionKey,
    sequence: u64,
    resources: &[(&str, &str)],
    wait_ms: u64,
) -> Result<v1::AcquireResponse, Refusal> {
    let one = |(resource, mode): &(&str, &str)| v1::LockedResource {
        resource: (*resource).to_owned(),
        mode: (*mode).to_owned(),
    };
    let resources = resources.iter().map(one).collect();
    let request = v1::AcquireRequest { session: Some(session), sequence, resources, wait_ms, why: "a test".into() };
    answer(fixture.locks().acquire(request).await)
}

async fn lock(fixture: &Fixture, id: &str) -> v1::Lock {
    answer(fixture.locks().get_lock(v1::GetLockRequest { id: id.into() }).await).unwrap().lock.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_is_locked_by_its_name_and_shown_with_it() {
    let (fixture, _gate) = fixture_with_disk().await;
    let session = open(&fixture, "ann@host:7").await;
    let held = acquire(&fixture, session, 1, &[("disk/web-01", "X")], 0).await.unwrap();
    let shown = lock(&fixture, &held.lock_id).await;
    assert_eq!(shown.names, ["domain/nfs1", "disk/web-01"]);
    assert_eq!((shown.state.as_str(), shown.session_epoch), ("held", session.epoch));
    assert!(shown.holder.contains("ann@host:7"), "{}", shown.holder);
    // A retry gets the recorded reply, whatever the disk is named now.
    let again = acquire(&fixture, session, 1, &[("disk/nobody", "X")], 0).await.unwrap();
    assert_eq!((&again.lock_id, &again.token), (&held.lock_id, &held.token));
    let refusal = acquire(&fixture, session, 2, &[("disk/nobody", "X")], 0).await.unwrap_err();
    assert_eq!(refusal.reason, "DISK_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_is_pushed_to_watchers() {
    let (fixture, _gate) = fixture_with_disk().await;
    let (first, second) = (open(&fixture, "first").await, open(&fixture, "second").await);
    let held = acquire(&fixture, first, 1, &[("user/r", "X")], 0).await.unwrap();
    let waiting = {
        let locks = fixture.locks();
        let request = v1::AcquireRequest {
            session: Some(second),
            sequence: 1,
            resources: vec![v1::LockedResource { resource: "user/r".into(), mode: "X".into() }],
            wait_ms: 60_000,
            why: String::new(),
        };
        tokio::spawn(async move {
            let mut locks = locks;
            answer(locks.acquire(request).await)
        })
    };
    let id = fixture::until("it waits", async || {
        let list = answer(fixture.locks().list_locks(v1::ListLocksRequest::default()).await).unwrap().items;
        list.into_iter().find(|lock| lock.state == "waiting").map(|lock| lock.id)
    })
    .await;
    let request = v1::WatchLockRequest { id: id.clone() };
    let mut watch = answer(fixture.locks().watch_lock(request).await).unwrap();
    let update = watch.message().await.unwrap().unwrap().lock.unwrap();
    assert_eq!((update.state.as_str(), update.wait_position), ("waiting", 1));
    assert_eq!(lock(&fixture, &held.lock_id).await.waiters, 1);
    let request = v1::ReleaseLockOfRequest { id: held.lock_id, session: Some(first), dry_run: false };
    answer(fixture.locks().release_lock_of(request).await).unwrap();
    let update = tokio::time::timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap().lock.unwrap();
    assert_eq!((update.state.as_str(), update.wait_position), ("held", 0));
    assert_eq!(waiting.await.unwrap().unwrap().lock_id, id);
    answer(fixture.locks().close_session(v1::CloseSessionRequest { session: Some(second) }).await).unwrap();
    let update = tokio::time::timeout(TIMEOUT, watch.message()).await.unwrap().unwrap().unwrap();
    assert!(update.lock.is_none(), "the release is reported, and then the watch ends");
    assert!(watch.message().await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mutation_runs_under_the_token_in_its_header_and_a_stale_one_is_refused() {
    let (fixture, _gate) = fixture_with_disk().await;
    let session = open(&fixture, "ann").await;
    let held = acquire(&fixture, session, 1, &[("disk/web-01", "X")], 0).await.unwrap();
    let under = |token: &str| v1::UnderToken {
        token: token.to_owned(),
        session_id: session.id,
        session_epoch: session.epoch,
        ..Default::default()
    };
    let header = |token: &str, dry_run| {
        Some(v1::MutationHeader { under: Some(under(token)), dry_run, no_wait_lock: true, ..Default::default() })
    };
    // Without the token, the session's own lock blocks the request.
    let without = Some(v1::MutationHeader { no_wait_lock: true, ..Default::default() });
    let refusal = fixture.delete_disk("web-01", without).await.unwrap_err();
    assert_eq!(refusal.reason, "LOCKED");
    assert!(refusal.hint.as_str().contains(&format!("sdm lock explain {}", held.lock_id)), "{refusal}");
    let request = v1::DeleteDiskRequest { header: header(&held.token, true), disk: "web-01".into() };
    let plan = answer(fixture.disks().delete_disk(request).await).unwrap().plan.unwrap();
    assert!(plan.would_wait_for.is_empty(), "{plan:?}");
    let refusal = fixture.move_disk("web-01", "nfs2", header(&held.token, false)).await.unwrap_err();
    assert_eq!(refusal.reason, "TOKEN_DOES_NOT_COVER");
    // A cluster that was restored from the same backup grants the same tokens.
    let twin = v1::UnderToken { cluster_id: "00000000-0000-4000-8000-000000000001".into(), ..under(&held.token) };
    let foreign = Some(v1::MutationHeader { under: Some(twin), ..Default::default() });
    let refusal = fixture.delete_disk("web-01", foreign).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "WRONG_CLUSTER"));
    assert_eq!(fixture.delete_disk("web-01", header(&held.token, false)).await.unwrap().phase, "committed");
    fixture.make_disk("web-02").await;
    answer(fixture.locks().close_session(v1::CloseSessionRequest { session: Some(session) }).await).unwrap();
    let refusal = fixture.delete_disk("web-02", header(&held.token, false)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "TOKEN_STALE"));
    let refusal = fixture.delete_disk("web-02", header("no token", false)).await.unwrap_err();
    assert_eq!(refusal.reason, "BAD_TOKEN");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_lock_is_reported_with_next_keepalive() {
    let (fixture, _gate) = fixture_with_disk().await;
    let session = open(&fixture, "ann").await;
    let held = acquire(&fixture, session, 1, &[("user/r", "X")], 0).await.unwrap();
    let order = |reason: &str, dry_run| v1::BreakLockRequest {
        id: held.lock_id.clone(),
        reason: reason.into(),
        initiator: "op".into(),
        dry_run,
    };
    assert_eq!(answer(fixture.locks().break_lock(order("", false)).await).unwrap_err().reason, "REASON_MISSING");
    let planned = answer(fixture.locks().break_lock(order("stuck", true)).await).unwrap();
    assert!(planned.would[0].contains("user/r would be broken"), "{planned:?}");
    assert_eq!(lock(&fixture, &held.lock_id).await.state, "held");
    answer(fixture.locks().break_lock(order("stuck", false)).await).unwrap();
    let renewed = answer(fixture.locks().keep_alive(v1::KeepAliveRequest { sessions: vec![session] }).await).unwrap();
    assert_eq!(renewed.acknowledged, [session], "the session lives");
    let [broken] = renewed.broken.as_slice() else { panic!("{renewed:?}") };
    assert_eq!(
        (broken.lock_id.as_str(), broken.by.as_str(), broken.reason.as_str()),
        (held.lock_id.as_str(), "op", "stuck")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_resume_after_index_and_explanations_have_hints() {
    let (fixture, _gate) = fixture_with_disk().await;
    let mut events = EventServiceClient::new(fixture.link.clone());
    let ask = |since_index, once| v1::WatchEventsRequest { since_index, once, ..Default::default() };
    let mut all = Vec::new();
    let mut last = 0;
    let mut stream = answer(events.watch_events(ask(None, true)).await).unwrap();
    while let Some(received) = stream.next().await {
        let received = received.unwrap();
        last = received.index;
        all.extend(received.events);
    }
    assert!(all.iter().any(|event| event.kind == "disk-made" && event.object == "disk/web-01"), "{all:?}");
    let mut stream = answer(events.watch_events(ask(Some(last), false)).await).unwrap();
    assert!(stream.message().await.unwrap().unwrap().events.is_empty(), "nothing twice");
    let deleted = fixture.delete_disk("web-01", None).await.unwrap();
    let mut received = Vec::new();
    while !received.iter().any(|event: &v1::ClusterEvent| event.kind == "txn-finished") {
        let more = tokio::time::timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap();
        received.extend(more.events);
    }
    assert!(received.iter().all(|event| event.index > last));
    assert!(received.iter().any(|event| event.transaction_id == deleted.id));
    let refusal = answer(events.watch_events(ask(Some(u64::MAX / 2), false)).await).unwrap_err();
    assert_eq!(refusal.reason, "INDEX_IN_FUTURE");
    let mut explain = ExplainServiceClient::new(fixture.link.clone());
    let request = v1::ExplainRequest { object: deleted.id.clone() };
    let explained = answer(explain.explain(request).await).unwrap().explanation.unwrap();
    assert_eq!((explained.kind.as_str(), explained.state.as_str()), ("transaction", "committed"));
    assert!(!explained.events.is_empty() && !explained.ways_out.is_empty(), "{explained:?}");
    let request = v1::ExplainRequest { object: "web-01".into() };
    assert_eq!(answer(explain.explain(request).await).unwrap_err().reason, "NOTHING_KNOWN");
}
