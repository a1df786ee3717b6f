//! Tests that lists and watches show live progress, and still work when the worker does not answer.

use crate::fixture;
use fixture::Fixture;
use fixture::TIMEOUT;
use fixture::data_service;
use fixture::until;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use sdm_proto::wire::v1;
use tokio::sync::watch;

/// Starts a move on a fake worker. `serves` says whether the worker answers progress requests.
async fn moving(serves: bool) -> (Fixture, v1::Transaction) {
    let fixture = Fixture::open().await;
    let (gate, jobs_end) = watch::channel(true);
    let worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    if serves {
        data_service::serve(&fixture, &worker, "a").await;
    }
    tokio::spawn(worker.complete_all(jobs_end));
    for domain in ["nfs1", "nfs2"] {
        fixture.make_domain(domain).await;
    }
    fixture.make_disk("web-01").await;
    gate.send_replace(false);
    let moving = fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    (fixture, moving)
}

async fn jobs(fixture: &Fixture) -> Vec<v1::Job> {
    fixture.jobs().list_jobs(v1::ListJobsRequest::default()).await.unwrap().into_inner().items
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_job_shows_worker_progress() {
    let (fixture, moving) = moving(true).await;
    // A list leaves out the progress if the worker's answer is late.
    let listed = until("a list has the progress", async || jobs(&fixture).await.remove(0).progress).await;
    assert_eq!(listed.done_bytes, 1 << 19);
    let request = v1::WatchTransactionRequest { id: moving.id };
    let mut updates = fixture.transactions().watch_transaction(request).await.unwrap().into_inner();
    let seen = async {
        loop {
            if let Some(progress) = updates.message().await.unwrap().unwrap().progress {
                return progress;
            }
        }
    };
    let progress = tokio::time::timeout(TIMEOUT, seen).await.expect("progress is reported");
    assert_eq!((progress.done_bytes, progress.phase.as_str()), (1 << 19, "copy"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_worker_has_no_progress_and_blocks_nothing() {
    let (fixture, moving) = moving(false).await;
    let listed = jobs(&fixture).await;
    assert_eq!((listed.len(), listed[0].state.as_str(), &listed[0].progress), (1, "running", &None));
    assert_eq!(listed[0].transaction_id, moving.id);
}
