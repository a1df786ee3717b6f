//! Tests how a worker asks for the extents of a block domain and lets go of them. The orders do no I/O.

use crate::worker_cluster::Cluster;
use crate::worker_cluster::Domain;
use crate::worker_cluster::Setup;
use crate::worker_cluster::assignment;
use crate::worker_cluster::raw;
use crate::worker_cluster::seen;
use futures_util::future::BoxFuture;
use sdm_host_io::order;
use sdm_host_io::order::Assignment;
use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ReleaseExtents;
use sdm_host_io::order::ResumePoint;
use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::GrantedExtents;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::Shortage;
use sdm_proto::block::WantedExtents;
use sdm_proto::ids::PoolId;
use sdm_proto::legacy;
use sdm_proto::location::Location;
use sdm_proto::location::PoolIdentity;
use sdm_proto::reason::Reason;
use sdm_proto::report::Report;
use sdm_proto::runtime::Clock;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1 as wire;
use sdm_storage_worker::data_dir::LeftoverProcesses;
use sdm_storage_worker::process::OrderRunner;
use sdm_test_support::clock::SimulatedClock;
use sdm_test_worker::InProcess;
use sdm_test_worker::SimulatedDataDir;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use uuid::Uuid;

const LUN: &str = "/dev/mapper/san1";
const EXTENT_BYTES: u64 = 1 << 20;
const ALLOCATION: Token = Token { epoch: 1, index: 1, ordinal: 0 };

#[derive(Debug, Clone, Default)]
struct Storage {
    is_broken: bool,
    probes: u32,
    orders: u32,
    /// The extents that the last request returned.
    extents: u32,
}

/// Every order but a probe takes a checkpoint, and then asks for 3 and for 9 extents.
#[derive(Clone)]
struct Writer {
    storage: watch::Sender<Storage>,
    may_block: bool,
}

impl OrderRunner for Writer {
    fn run(&self, order: Order, context: OrderContext) -> BoxFuture<'static, Outcome> {
        let writer = self.clone();
        Box::pin(async move {
            match order {
                Order::ProbeDomain(_) => writer.probe(),
                _ if writer.may_block => {
                    // The runtime would wait for a blocking task at the end of a test.
                    let (end, ended) = tokio::sync::oneshot::channel();
                    std::thread::spawn(move || _ = end.send(writer.write(&context)));
                    ended.await.unwrap()
                }
                _ => writer.write(&context),
            }
        })
    }

    fn may_block(&self) -> bool {
        self.may_block
    }
}

impl Writer {
    fn probe(&self) -> Outcome {
        self.storage.send_modify(|storage| storage.probes += 1);
        if self.storage.borrow().is_broken {
            return Outcome::Failed(order::Failure { message: "no path to the LUN".into(), hint: String::new() });
        }
        Outcome::Done(Done::DomainChanged)
    }

    fn write(&self, context: &OrderContext) -> Outcome {
        self.storage.send_modify(|storage| storage.orders += 1);
        (context.checkpoint)(order::Checkpoint { volume: Uuid::nil(), durable_bytes: 7, resume: Some(point()) });
        for count in [3, 9] {
            match (context.extents)(wanted(count)) {
                Ok(allocation) => self.storage.send_modify(|storage| storage.extents = allocation.extent_count()),
                Err(Some(Shortage { message, hint })) => {
                    let code = Reason::NoSpace;
                    return Outcome::Refused(order::Refusal {
                        code,
                        message,
                        hint,
                        missing_bytes: None,
                        owners: Vec::new(),
                    });
                }
                Err(None) => return Outcome::Stopped,
            }
        }
        Outcome::Done(Done::Placed(order::PlacementReport { volumes: Vec::new() }))
    }
}

fn wanted(extents: u64) -> WantedExtents {
    WantedExtents { allocation: ALLOCATION, bytes: extents * EXTENT_BYTES }
}

fn point() -> ResumePoint {
    ResumePoint { stamp: 5, ..ResumePoint::default() }
}

/// The assignment with a map of this many extents.
fn granted(mut assignment: Assignment, count: u32, shortage: Option<&str>) -> Assignment {
    let (root, placement) = assignment.order.placements_mut().remove(0);
    let allocation =
        Allocation { id: ALLOCATION, volume: Uuid::nil(), slot: 0, runs: vec![ExtentRange { first: 0, count }] };
    let maps = vec![PlacementMap { placement, slot: Some(0), volumes: vec![MappedVolume { allocation, users: 1 }] }];
    let shortage = shortage.map(|message| Shortage { message: message.to_owned(), hint: String::new() });
    root.location = Location::Block { device: LUN.to_owned() };
    root.extents = Some(Box::new(GrantedExtents { maps, shortage, ..Default::default() }));
    assignment
}

struct Bench {
    setup: Setup,
    domain: Domain,
    clock: SimulatedClock,
    processes: InProcess,
    storage: watch::Sender<Storage>,
}

async fn bench(may_block: bool) -> Bench {
    // The lease outlives the test.
    let mut cluster = Cluster::new(600_000);
    Arc::get_mut(&mut cluster).unwrap().encoded_orders = true;
    let (coordinators, domain) = (vec![cluster.member("m1").await], Domain::new(&cluster, Path::new(LUN)));
    let (clock, storage) = (SimulatedClock::default(), watch::Sender::new(Storage::default()));
    let processes = InProcess::new(Arc::new(Writer { storage: storage.clone(), may_block }));
    let setup = Setup { cluster, coordinators, clock: Arc::new(clock.clone()), processes: Arc::new(processes.clone()) };
    Bench { setup, domain, clock, processes, storage }
}

impl Bench {
    /// Creates a disk of one extent. On a LUN a raw disk gets a process of its own, and a qcow2 disk shares the domain's.
    fn create_disk(&self, format: &str) -> Assignment {
        let cluster = &self.setup.cluster;
        let (token, volumes) = (cluster.token(), vec![wire::VolumeSpec { format: format.into(), ..raw(1, 4096) }]);
        let order = wire::CreateDiskOrder { target: Some(self.domain.placement(token)), volumes };
        let identity = PoolIdentity { pool: PoolId::from_uuid(cluster.pool), cluster: cluster.id, epoch: 1 };
        let message = assignment(token, wire::assignment::Order::CreateDisk(order));
        let on_file = legacy::read_assignment(&message, identity).unwrap();
        granted(Assignment { keeps_checkpoints: true, extent_bytes: Some(EXTENT_BYTES), ..on_file }, 1, None)
    }

    fn release(&self, closed: &Assignment) -> Assignment {
        let domain = sdm_proto::location::DomainRoot { extents: None, ..closed.order.domain().clone() };
        let order =
            Order::ReleaseExtents(ReleaseExtents { domain, attempt: closed.token, probe: true, devices: Vec::new() });
        Assignment { token: self.setup.cluster.token(), order, ..closed.clone() }
    }

    fn assign(&self, assignments: &[&Assignment]) {
        let items = assignments.iter().map(|assignment| order::wire::assignment(assignment, None)).collect();
        self.setup.cluster.assign("w1", items, vec![]);
    }

    fn report_on(&self, assignment: &Assignment) -> Option<Report> {
        self.setup.cluster.encoded_reports.borrow().get(&assignment.token.to_string()).cloned()
    }

    async fn reported(&self, assignment: &Assignment, is: impl Fn(&Report) -> bool) -> Report {
        let token = assignment.token.to_string();
        let reports = &self.setup.cluster.encoded_reports;
        seen(reports, "a report", |reports| reports.get(&token).is_some_and(&is)).await[&token].clone()
    }

    async fn requested(&self, assignment: &Assignment, extents: u64) -> Report {
        let request = [wanted(extents)];
        self.reported(assignment, |report| matches!(report, Report::Checkpoint { wanted, .. } if *wanted == request))
            .await
    }

    async fn passing_time<T>(&self, until: impl Future<Output = T>) -> T {
        tokio::pin!(until);
        loop {
            tokio::select! {
                done = &mut until => return done,
                () = tokio::time::sleep(Duration::from_millis(5)) => self.clock.advance(200),
            }
        }
    }

    /// Lets five simulated seconds pass, in which the worker does all that it can.
    async fn settle(&self) {
        self.passing_time(self.clock.sleep_until(self.clock.now_ms() + 5_000)).await;
    }
}

#[tokio::test]
async fn a_writer_gets_more_extents_without_a_restart() {
    let bench = bench(true).await;
    let _worker = bench.setup.worker("w1", &[]);
    for format in ["raw", "qcow2"] {
        let disk = bench.create_disk(format);
        assert_eq!(disk.shares_process(), format == "qcow2");
        bench.assign(&[&disk]);
        bench.requested(&disk, 3).await;
        bench.assign(&[&granted(disk.clone(), 4, None)]);
        // Nothing became durable between the two requests.
        let Report::Checkpoint { resume_point, .. } = bench.requested(&disk, 9).await else { unreachable!() };
        assert_eq!((ResumePoint::decode(&resume_point), bench.storage.borrow().extents), (Some(point()), 4));
        let speed_limit = order::SpeedLimit { paused: true, bytes_per_second: 0 };
        bench.assign(&[&granted(Assignment { speed_limit, ..disk.clone() }, 9, None)]);
        bench.setup.cluster.done("w1", disk.token).await;
        assert_eq!(bench.storage.borrow().extents, 9);
    }
    assert_eq!(bench.storage.borrow().orders, 2);
}

#[tokio::test]
async fn a_shortage_or_a_stop_ends_the_wait_for_extents() {
    let bench = bench(true).await;
    let _worker = bench.setup.worker("w1", &[]);
    let (short, stopped) = (bench.create_disk("qcow2"), bench.create_disk("qcow2"));
    bench.assign(&[&short, &stopped]);
    tokio::join!(bench.requested(&short, 3), bench.requested(&stopped, 3));
    bench.assign(&[&granted(short.clone(), 2, Some("san1 is full")), &Assignment { stop: true, ..stopped.clone() }]);
    let refusal = bench.reported(&short, Report::is_final).await;
    assert!(matches!(refusal, Report::Refused(refusal) if refusal.message.as_str() == "san1 is full"));
    assert_eq!(bench.reported(&stopped, Report::is_final).await, Report::Stopped);
}

#[tokio::test]
async fn a_request_fails_at_once_if_the_order_has_no_thread() {
    let bench = bench(false).await;
    let _worker = bench.setup.worker("w1", &[]);
    let disk = bench.create_disk("raw");
    bench.assign(&[&disk]);
    let refusal = bench.reported(&disk, Report::is_final).await;
    assert!(matches!(refusal, Report::Refused(refusal) if refusal.reason == "NO_SPACE"));
}

#[tokio::test]
async fn a_release_waits_for_a_killed_process_and_then_for_a_good_probe() {
    let bench = bench(true).await;
    let _worker = bench.setup.worker("w1", &[]);
    let disk = bench.create_disk("raw");
    let release = bench.release(&disk);
    bench.assign(&[&disk]);
    bench.requested(&disk, 3).await;
    bench.processes.freeze();
    bench.assign(&[&release]);
    bench.processes.dying().wait_for(|dying| *dying == 1).await.unwrap();
    bench.settle().await;
    assert_eq!((bench.report_on(&release), bench.storage.borrow().probes), (None, 0));

    bench.storage.send_modify(|storage| storage.is_broken = true);
    bench.processes.thaw();
    bench.passing_time(seen(&bench.storage, "three probes", |storage| storage.probes >= 3)).await;
    assert_eq!(bench.report_on(&release), None);
    bench.storage.send_modify(|storage| storage.is_broken = false);
    bench.passing_time(bench.setup.cluster.done("w1", release.token)).await;
}

#[tokio::test]
async fn attempts_and_releases_wait_for_the_processes_of_an_earlier_worker() {
    let bench = bench(true).await;
    let directory = SimulatedDataDir::new("w1");
    directory.set_leftovers(LeftoverProcesses { groups: 1, paths: [LUN.into()].into(), anywhere: false });
    let _worker = bench.setup.worker_in("w1", &[], &directory);
    let (disk, release) = (bench.create_disk("qcow2"), bench.release(&bench.create_disk("raw")));
    let noop = Assignment { token: bench.setup.cluster.token(), order: Order::Noop, ..disk.clone() };
    bench.assign(&[&disk, &release, &noop]);
    bench.passing_time(bench.setup.cluster.done("w1", noop.token)).await;
    bench.settle().await;
    assert_eq!((bench.report_on(&release), bench.storage.borrow().orders), (None, 0));
    directory.set_leftovers(LeftoverProcesses::default());
    bench.passing_time(bench.setup.cluster.done("w1", release.token)).await;
    bench.requested(&disk, 3).await;
    bench.assign(&[&granted(disk.clone(), 9, None)]);
    bench.setup.cluster.done("w1", disk.token).await;
}

#[tokio::test]
async fn an_order_that_a_full_set_defers_starts_when_it_arrives() {
    let bench = bench(true).await;
    let _worker = bench.setup.worker("w1", &[]);
    let (first, second) = (bench.create_disk("raw"), bench.create_disk("raw"));
    let items = vec![order::wire::assignment(&first, None), order::wire::assignment(&second, Some(&second))];
    bench.setup.cluster.assign("w1", items, vec![]);
    bench.requested(&first, 3).await;
    assert_eq!(bench.report_on(&second), None);
    bench.assign(&[&granted(first, 9, None), &granted(second.clone(), 9, None)]);
    bench.setup.cluster.done("w1", second.token).await;
}
