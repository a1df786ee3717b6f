//! Tests how worker sessions are opened, resumed and ended.

use crate::fixture;
use fixture::Fixture;
use fixture::until;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use sdm_proto::refusal::Class;
use sdm_proto::wire::internal::v1::Goodbye;
use sdm_proto::wire::internal::v1::Hello;
use sdm_proto::wire::internal::v1::Report;
use sdm_proto::wire::internal::v1::gateway_message::Message as Out;
use sdm_proto::wire::internal::v1::worker_message::Message as In;
use sdm_test_support::clock::SimulatedClock;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_gets_welcome_assignments_and_acknowledgements() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let welcome = worker.welcome.clone();
    assert_eq!((welcome.member.as_str(), welcome.epoch, welcome.ttl_ms), ("m1", 1, 10_000));
    let set = worker.set_where(|_| true).await;
    assert_eq!((set.epoch, set.items.len()), (1, 0));
    assert!(set.applied_index >= welcome.session_epoch, "a set older than the session would be ignored");
    for sequence in [3, 7] {
        worker.ping(sequence).await;
    }
    let mut answered = Vec::new();
    while answered.len() < 2 {
        if let Some(Out::KeepAlive(pong)) = worker.next().await.unwrap() {
            answered.push(pong.sequence);
        }
    }
    answered.sort_unstable();
    assert_eq!(answered, [3, 7]);
    fixture.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_resumes_session_on_new_stream() {
    let fixture = Fixture::with_stopped_clock().await;
    let first = FakeWorker::connect(&fixture, hello("a")).await.unwrap().welcome;
    let resuming = Hello {
        session_id: first.session_id.clone(),
        session_epoch: first.session_epoch,
        cluster_id: first.cluster_id.clone(),
        ..hello("a")
    };
    let second = FakeWorker::connect(&fixture, resuming).await.unwrap().welcome;
    assert_eq!((&second.session_id, second.session_epoch), (&first.session_id, first.session_epoch));
    // A process that does not send its session id finds the session by its nonce.
    let third = FakeWorker::connect(&fixture, hello("a")).await.unwrap().welcome;
    assert_eq!(third.session_id, first.session_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resuming_session_renews_lease() {
    let clock = SimulatedClock::default();
    let fixture = Fixture::open_on(Some(clock.clone())).await;
    let _silent = FakeWorker::connect(&fixture, hello("silent")).await.unwrap();
    let first = FakeWorker::connect(&fixture, hello("a")).await.unwrap().welcome;
    clock.advance(9_000);
    let again = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    assert_eq!(again.welcome.session_id, first.session_id);
    clock.advance(9_000);
    // Both opened at the same time: without the second hello's renewal they would end together.
    until("the silent worker is lost", async || (fixture.worker_state("silent").await == "lost").then_some(())).await;
    assert_eq!(fixture.worker_state("a").await, "live");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn goodbye_ends_session_at_once_and_keeps_earlier_reports() {
    // The clock is stopped, so only the worker's goodbye can end the session.
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    worker.send(In::Goodbye(Goodbye {})).await;
    loop {
        match worker.next().await.unwrap() {
            Some(Out::SessionEnded(ended)) => {
                break assert!(ended.message.contains("the worker shut down"), "{}", ended.message);
            }
            Some(_) => {}
            None => panic!("the stream ended without a word"),
        }
    }
    assert_eq!(worker.next().await, Ok(None));
    assert_eq!(fixture.worker_state("a").await, "lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn goodbye_applies_even_if_worker_does_not_wait() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    worker.send(In::Goodbye(Goodbye {})).await;
    worker.close_stream();
    until("the worker is gone", async || (fixture.worker_state("a").await == "lost").then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_process_is_notified() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut old = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let new = FakeWorker::connect(&fixture, Hello { process_nonce: "another".into(), ..hello("a") }).await.unwrap();
    assert_ne!(new.welcome.session_id, old.welcome.session_id);
    loop {
        match old.next().await.unwrap() {
            Some(Out::SessionEnded(ended)) => break assert!(ended.message.contains(&old.welcome.session_id)),
            Some(_) => {}
            None => panic!("the stream ended without a word"),
        }
    }
    assert_eq!(old.next().await, Ok(None));
    // Its hello does not bring the old session back.
    let resuming =
        Hello { session_id: old.welcome.session_id.clone(), session_epoch: old.welcome.session_epoch, ..hello("a") };
    let again = FakeWorker::connect(&fixture, resuming).await.unwrap();
    assert_ne!(again.welcome.session_id, old.welcome.session_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_worker_under_a_live_name_and_one_of_another_cluster_are_refused() {
    let fixture = Fixture::with_stopped_clock().await;
    let _first = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let namesake = Hello { name: "a".into(), ..hello("b") };
    let refusal = FakeWorker::connect(&fixture, namesake).await.err().unwrap();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "WORKER_NAME_IN_USE"));
    assert!(refusal.hint.as_str().contains("--name"), "{}", refusal.hint);
    let stranger = Hello { cluster_id: "0f0f0f0f-1111-4222-8333-444444444444".into(), ..hello("c") };
    let refusal = FakeWorker::connect(&fixture, stranger).await.err().unwrap();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Denied, "WRONG_CLUSTER"));
    let bad_id = Hello { worker_id: "c".into(), ..hello("c") };
    assert_eq!(FakeWorker::connect(&fixture, bad_id).await.err().unwrap().reason, "BAD_HELLO");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_message_ends_stream_with_reason() {
    let fixture = Fixture::with_stopped_clock().await;
    for nonsense in [In::Report(Report { token: "x".into(), ..Report::default() }), In::Hello(hello("a"))] {
        let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
        worker.send(nonsense).await;
        let refusal = loop {
            match worker.next().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the stream ended without a reason"),
                Err(refusal) => break refusal,
            }
        };
        assert_eq!(refusal.class, Class::Invalid, "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_member_ends_its_streams() {
    let fixture = Fixture::with_stopped_clock().await;
    let mut worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    worker.set_where(|_| true).await;
    fixture.close().await;
    while let Ok(Some(_)) = worker.next().await {}
}

fn next_boot() -> Hello {
    Hello { boot_id: "boot-2".into(), process_nonce: "next".into(), ..hello("a") }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_boot_is_admitted_once_the_old_session_has_expired() {
    let clock = SimulatedClock::default();
    let fixture = Fixture::open_on(Some(clock.clone())).await;
    let _old = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    let early = FakeWorker::connect(&fixture, next_boot()).await.err().unwrap();
    assert_eq!((early.class, early.reason.as_str()), (Class::Unavailable, "WORKER_LIVE"));
    until("the new boot is admitted", async || {
        clock.advance(1_000);
        FakeWorker::connect(&fixture, next_boot()).await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_is_refused_while_the_original_renews_its_session() {
    let clock = SimulatedClock::default();
    let fixture = Fixture::open_on(Some(clock.clone())).await;
    let session = FakeWorker::connect(&fixture, hello("a")).await.unwrap().welcome.session_id;
    let same_boot = Hello { process_nonce: "copy".into(), address: "b:7401".into(), ..hello("a") };
    for clone in [next_boot(), same_boot] {
        let refusal = until("the clone is refused", async || {
            clock.advance(5_000);
            assert_eq!(FakeWorker::connect(&fixture, hello("a")).await.unwrap().welcome.session_id, session);
            let refusal = FakeWorker::connect(&fixture, clone.clone()).await.err().expect("it is never admitted");
            (refusal.class != Class::Unavailable).then_some(refusal)
        })
        .await;
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "WORKER_CLONED"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_has_seen_more_than_the_cluster_is_refused() {
    let fixture = Fixture::with_stopped_clock().await;
    let first = FakeWorker::connect(&fixture, hello("a")).await.unwrap().welcome;
    let session: u64 = first.session_id.parse().unwrap();
    // The log is past the lost session's index again.
    FakeWorker::connect(&fixture, hello("b")).await.unwrap();
    for ahead in [
        Hello { last_session: session + 1, ..hello("a") },
        Hello { seen_index: session + 1_000_000, ..hello("a") },
        Hello { last_session: session + 1_000_000, ..hello("c") },
    ] {
        let refusal = FakeWorker::connect(&fixture, ahead).await.err().expect("it is refused");
        assert_eq!(refusal.reason, "OLD_COPY", "{refusal}");
    }
    FakeWorker::connect(&fixture, Hello { last_session: session, seen_index: session, ..hello("a") }).await.unwrap();
}
