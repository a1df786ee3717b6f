//! Tests a domain whose I/O hangs: only that domain becomes unreachable, and processes do not pile up.

use crate::worker_cluster::Cluster;
use crate::worker_cluster::Domain;
use crate::worker_cluster::Setup;
use crate::worker_cluster::Worker;
use crate::worker_cluster::assignment;
use crate::worker_cluster::raw;
use futures_util::future::BoxFuture;
use sdm_host_io::order;
use sdm_proto::ids::DomainId;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::assignment::Order;
use sdm_proto::wire::internal::v1::report::Outcome;
use sdm_storage_worker::process::OrderRunner;
use sdm_storage_worker::process::Threads;
use sdm_test_support::clock::SimulatedClock;
use sdm_test_worker::InProcess;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Runs orders on threads, and counts those that run. An order that hangs does not get here.
#[derive(Default)]
struct CountedThreads {
    threads: Threads,
    running: Arc<AtomicUsize>,
}

impl OrderRunner for CountedThreads {
    fn run(&self, order: order::Order, context: order::OrderContext) -> BoxFuture<'static, order::Outcome> {
        let running = Arc::clone(&self.running);
        running.fetch_add(1, Ordering::SeqCst);
        let ended = self.threads.run(order, context);
        Box::pin(async move {
            let outcome = ended.await;
            running.fetch_sub(1, Ordering::SeqCst);
            outcome
        })
    }

    fn may_block(&self) -> bool {
        self.threads.may_block()
    }
}

struct Bench {
    setup: Setup,
    clock: SimulatedClock,
    processes: InProcess,
    running: Arc<AtomicUsize>,
}

async fn bench() -> Bench {
    // The lease outlives the test: this is about storage.
    bench_with_lease(600_000).await
}

async fn bench_with_lease(ttl_ms: u64) -> Bench {
    let cluster = Cluster::new(ttl_ms);
    let coordinators = vec![cluster.member("m1").await];
    let clock = SimulatedClock::default();
    let threads = CountedThreads::default();
    let running = Arc::clone(&threads.running);
    let processes = InProcess::new(Arc::new(threads));
    let setup = Setup { cluster, coordinators, clock: Arc::new(clock.clone()), processes: Arc::new(processes.clone()) };
    Bench { setup, clock, processes, running }
}

impl Bench {
    async fn domain(&self, worker: &Worker, path: &Path) -> Domain {
        let domain = Domain::new(&self.setup.cluster, path);
        self.setup.cluster.assign(&worker.name, vec![domain.create()], vec![]);
        self.setup.cluster.done(&worker.name, domain.token).await;
        domain
    }

    async fn passing_time<T>(&self, until: impl Future<Output = T>) -> T {
        self.passing(100, until).await
    }

    /// Advances the clock by `step_ms` every 5 ms. It stands still while a thread works, so only a hung order times out.
    async fn passing<T>(&self, step_ms: u64, until: impl Future<Output = T>) -> T {
        tokio::pin!(until);
        loop {
            tokio::select! {
                done = &mut until => return done,
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            }
            if self.running.load(Ordering::SeqCst) == 0 {
                self.clock.advance(step_ms);
            }
        }
    }
}

fn uuid_of(domain: &Domain) -> uuid::Uuid {
    domain.id().parse::<DomainId>().unwrap().uuid()
}

#[tokio::test]
async fn a_hung_domain_is_unreachable_and_its_neighbour_is_not() {
    let bench = bench().await;
    let cluster = &bench.setup.cluster;
    let directories = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let worker = bench.setup.worker("w1", &[]);
    let hung = bench.domain(&worker, directories.0.path()).await;
    let well = bench.domain(&worker, directories.1.path()).await;
    let targets = || vec![hung.target(), well.target()];
    cluster.assign("w1", vec![], targets());
    cluster.domain("w1", &hung.id(), true).await;
    cluster.domain("w1", &well.id(), true).await;

    bench.processes.hang(uuid_of(&hung));
    let report = bench.passing_time(cluster.domain("w1", &hung.id(), false)).await;
    assert_eq!(report.reason, "TIMEOUT");
    assert!(report.message.contains("hangs"), "{}", report.message);

    // Steps of the neighbour continue.
    let token = cluster.token();
    let order = wire::CreateDiskOrder { target: Some(well.placement(token)), volumes: vec![raw(1, 1 << 20)] };
    cluster.assign("w1", vec![assignment(token, Order::CreateDisk(order))], targets());
    bench.passing_time(cluster.done("w1", token)).await;
    bench.passing_time(cluster.domain("w1", &well.id(), true)).await;
    assert!(!cluster.domains.borrow()[&("w1".to_owned(), hung.id())].reachable);

    bench.processes.unhang(uuid_of(&hung));
    bench.passing_time(cluster.domain("w1", &hung.id(), true)).await;
}

#[tokio::test]
async fn unkillable_processes_do_not_accumulate() {
    let bench = bench().await;
    let cluster = &bench.setup.cluster;
    let directory = tempfile::tempdir().unwrap();
    let worker = bench.setup.worker("w1", &[]);
    let domain = bench.domain(&worker, directory.path()).await;
    cluster.assign("w1", vec![], vec![domain.target()]);
    cluster.domain("w1", &domain.id(), true).await;
    bench.processes.freeze();
    bench.processes.hang(uuid_of(&domain));
    let (mut dying, living) = (bench.processes.dying(), bench.processes.living());
    bench.passing_time(dying.wait_for(|dying| *dying == 3)).await.unwrap();

    // A step that finds no process fails instead of waiting.
    let token = cluster.token();
    let order = wire::CreateDiskOrder { target: Some(domain.placement(token)), volumes: vec![raw(1, 1 << 20)] };
    cluster.assign("w1", vec![assignment(token, Order::CreateDisk(order))], vec![domain.target()]);
    let hung =
        |outcome: &Outcome| matches!(outcome, Outcome::Failed(failed) if failed.message.contains("have not exited"));
    bench.passing_time(cluster.reported("w1", token, "that no process can be had", hung)).await;
    assert_eq!(*living.borrow(), 3);

    bench.processes.unhang(uuid_of(&domain));
    bench.processes.thaw();
    bench.passing_time(cluster.domain("w1", &domain.id(), true)).await;
}

#[tokio::test]
async fn stalled_copy_is_abandoned_even_if_its_process_hangs() {
    let bench = bench().await;
    let cluster = &bench.setup.cluster;
    let directories = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let worker = bench.setup.worker("w1", &[]);
    let source = bench.domain(&worker, directories.0.path()).await;
    let target = bench.domain(&worker, directories.1.path()).await;
    let creator = cluster.token();
    let order = wire::CreateDiskOrder { target: Some(source.placement(creator)), volumes: vec![raw(1, 1 << 20)] };
    cluster.assign("w1", vec![assignment(creator, Order::CreateDisk(order))], vec![]);
    cluster.done("w1", creator).await;

    let copy = |token| {
        let order = wire::CopyOrder {
            target: Some(target.placement(token)),
            volumes: vec![raw(1, 1 << 20)],
            source_placement_id: creator.placement(cluster.id).to_string(),
            source_domain: Some(source.target()),
            pull: None,
        };
        assignment(token, Order::Copy(order))
    };
    bench.processes.hang(uuid_of(&target));
    bench.processes.freeze();
    let token = cluster.token();
    cluster.assign("w1", vec![copy(token)], vec![]);
    let gave_up = |outcome: &Outcome| matches!(outcome, Outcome::Failed(failed) if failed.reason == "STALLED");
    bench.passing(1_000, cluster.reported("w1", token, "that nothing moves", gave_up)).await;
    assert_eq!(*bench.processes.dying().borrow(), 1, "its process was killed, and has not ended");

    // The next attempt does not wait for it.
    bench.processes.unhang(uuid_of(&target));
    let mut living = bench.processes.living();
    let before = *living.borrow_and_update();
    let next = cluster.token();
    cluster.assign("w1", vec![copy(next)], vec![]);
    bench.passing_time(living.wait_for(|living| *living > before)).await.unwrap();
    assert_eq!(*bench.processes.dying().borrow(), 1);
    bench.processes.thaw();
    bench.passing_time(cluster.done("w1", next)).await;
}

#[tokio::test]
async fn a_paused_copy_is_not_stalled_and_continues_when_it_is_resumed() {
    // The lease outlives the hour that passes here.
    let bench = bench_with_lease(100 * 3_600_000).await;
    let cluster = &bench.setup.cluster;
    let directory = tempfile::tempdir().unwrap();
    let worker = bench.setup.worker("w1", &[]);
    let domain = bench.domain(&worker, directory.path()).await;
    let volumes = vec![raw(1, 1 << 20)];
    let creator = cluster.token();
    let order = wire::CreateDiskOrder { target: Some(domain.placement(creator)), volumes: volumes.clone() };
    cluster.assign("w1", vec![assignment(creator, Order::CreateDisk(order))], vec![]);
    cluster.done("w1", creator).await;

    let token = cluster.token();
    let copy = wire::CopyOrder {
        target: Some(domain.placement(token)),
        volumes: volumes.clone(),
        source_placement_id: creator.placement(cluster.id).to_string(),
        source_domain: Some(domain.target()),
        pull: None,
    };
    let copy = assignment(token, Order::Copy(copy));
    cluster.assign("w1", vec![wire::Assignment { paused: true, ..copy.clone() }], vec![]);
    // The paused copy keeps its thread, so `passing` would not advance the clock.
    for _minute in 0..60 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        bench.clock.advance(60_000);
    }
    assert!(!domain.file(token, &volumes[0].volume_id).exists());

    cluster.assign("w1", vec![copy], vec![]);
    cluster.done("w1", token).await;
    assert!(domain.file(token, &volumes[0].volume_id).exists());
}

#[tokio::test]
async fn a_foreign_domain_is_unreachable_with_its_reason() {
    let bench = bench().await;
    let cluster = &bench.setup.cluster;
    let directory = tempfile::tempdir().unwrap();
    let worker = bench.setup.worker("w1", &[]);
    let domain = bench.domain(&worker, directory.path()).await;
    let mut stranger = domain.clone();
    stranger.token = cluster.token();
    cluster.assign("w1", vec![], vec![stranger.target()]);
    let report = bench.passing_time(cluster.domain("w1", &stranger.id(), false)).await;
    assert_eq!(report.reason, "DOMAIN_MISSING");
    assert!(!report.message.is_empty());
}
