//! Tests the connections and the memory of a copy between workers.

use super::Fixture;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Need;
use sdm_test_processes::SlowStore;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use std::io::Read;
use std::io::Write;
use std::net::Shutdown;
use std::net::TcpListener;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// The bytes that the source has sent on each connection.
type SentBytes = Arc<Mutex<Vec<Arc<AtomicU64>>>>;

fn forward(mut from: &TcpStream, mut to: &TcpStream, count: &AtomicU64) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        count.fetch_add(length as u64, Ordering::SeqCst);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    _ = from.shutdown(Shutdown::Both);
    _ = to.shutdown(Shutdown::Both);
}

/// Forwards connections to `source`. Like a firewall, it closes those beyond `limit`.
fn relay(listener: TcpListener, source: String, limit: usize, sent: &SentBytes) {
    let open = Arc::new(());
    for client in listener.incoming().flatten() {
        if Arc::strong_count(&open) > limit {
            continue;
        }
        let Ok(server) = TcpStream::connect(&source) else { continue };
        let count = Arc::new(AtomicU64::new(0));
        sent.lock().unwrap().push(Arc::clone(&count));
        let open = Arc::clone(&open);
        std::thread::spawn(move || {
            std::thread::scope(|scope| {
                scope.spawn(|| forward(&client, &server, &AtomicU64::new(0)));
                forward(&server, &client, &count);
            });
            drop(open);
        });
    }
}

/// `host-1` is behind a relay, and has the disk `d`. Only `host-2` reaches the directory `far`.
fn start(connections_max: usize, disk_bytes: u64) -> Option<(Fixture, SentBytes)> {
    if !ready("copies between workers", &[Need::Tool("qemu-io")]) {
        return None;
    }
    let mut cluster = Cluster::start(&Topology::standard().hosts(&[]));
    cluster.add_worker("host-1", &["fast"]);
    cluster.add_worker("host-2", &["far"]);
    let source = cluster.address_of("host-1").to_owned();
    let listener = TcpListener::bind((source.rsplit_once(':').unwrap().0, 0)).unwrap();
    cluster.add_options("host-1", &["--advertise", &listener.local_addr().unwrap().to_string()]);
    let sent = SentBytes::default();
    let counts = Arc::clone(&sent);
    std::thread::spawn(move || relay(listener, source, connections_max, &counts));
    for worker in ["host-1", "host-2"] {
        cluster.start_node(worker);
        cluster.await_worker(worker);
    }
    let fast = cluster.make_domain("fast");
    let fixture = Fixture { sdm: cluster.sdm(), cluster, fast };
    fixture.done(&format!("disk create d --domain fast --size {disk_bytes} --format raw"));
    fixture.guest("d", &[&format!("write -P 1 0 {disk_bytes}")]);
    Some((fixture, sent))
}

/// The anonymous and shared memory of a worker and its I/O processes. Each page counts once.
fn memory_bytes(worker: u32) -> u64 {
    let mut kib = 0;
    for pid in children_of(worker).into_iter().chain([worker]) {
        let sums = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        for line in sums.lines().filter(|line| line.starts_with("Pss_Anon:") || line.starts_with("Pss_Shmem:")) {
            kib += line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap();
        }
    }
    kib << 10
}

#[test]
fn a_pull_spreads_its_data_over_eight_connections_or_falls_back_to_one() {
    for (connections_max, mib_of_each) in [(100, vec![4; 8]), (5, vec![32])] {
        let Some((fixture, sent)) = start(connections_max, 32 * MIB) else { return };
        fixture.cluster.make_domain("far");
        fixture.done("disk copy d e --to far");
        fixture.assert_holds("e", "1 0 32M");
        let sent = sent.lock().unwrap();
        let mib = sent.iter().map(|bytes| bytes.load(Ordering::SeqCst) / MIB);
        assert_eq!(mib.filter(|mib| *mib > 0).collect::<Vec<_>>(), mib_of_each);
    }
}

/// Every queue fills when the target is slower than the link. The sender then takes about 130 MiB, depending on when its
/// allocator returns freed pages.
#[test]
fn a_pull_into_slow_storage_stays_below_160_mib_on_each_host() {
    if !ready("a pull into slow storage", &[Need::Root, Need::Device("/dev/fuse")]) {
        return;
    }
    let Some((fixture, _)) = start(100, 384 * MIB) else { return };
    let store = SlowStore::mount(&fixture.cluster.scratch().dir("store"), &fixture.cluster.path("far"));
    fixture.cluster.make_domain_at("far", store.path());
    let workers = ["host-1", "host-2"].map(|name| fixture.cluster.pid(name));
    let idle = workers.map(memory_bytes);
    let mut peaks = [0; 2];
    store.count(Duration::from_millis(60), Duration::ZERO, || {
        let mut copy = fixture.sdm.start(&["disk", "copy", "d", "e", "--to", "far"]);
        while copy.is_running() {
            for (host, peak) in peaks.iter_mut().enumerate() {
                *peak = memory_bytes(workers[host]).saturating_sub(idle[host]).max(*peak);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    fixture.assert_holds("e", "1 0 384M");
    eprintln!("peaks in MiB: {:?}", peaks.map(|peak| peak / MIB));
    assert!(peaks.iter().all(|peak| (8 * MIB..160 * MIB).contains(peak)), "{peaks:?}");
}
