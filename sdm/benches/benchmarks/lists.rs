//! Reads the lists of a catalog with the longest names, the deepest chains, and the most replicas and definitions. It
//! fails if a list is incomplete, and prints how long each one occupies the thread that runs Raft.
//!
//! ```sh
//! cargo bench -p sdm -- lists  # SDM_BENCH_CLONES=1000
//! ```

use crate::busy::done;
use crate::busy::in_parallel;
use crate::settings::setting;
use crate::statistics::median;
use crate::usage::main_thread_seconds;
use sdm_proto::names::NAME_BYTES_MAX;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::text;
use std::time::Instant;
use tonic::transport::Endpoint;

const CHAIN_MAX: usize = 32;
const REPLICAS_MAX: usize = 2_000;
const REPLICA_NAME_BYTES_MAX: usize = 64;
const DEFINITIONS_MAX: usize = 5_000;
const ROUNDS: usize = 3;

fn padded(prefix: &str, number: usize, bytes: usize) -> String {
    format!("{:x<bytes$}", format!("{prefix}-{number}-"))
}

/// Runs a command that must print at least `rows` lines.
fn report(cluster: &Cluster, line: &str, rows: usize) {
    let member = cluster.pid("node-a");
    let mut latencies_ms = Vec::new();
    let mut raft_ms = Vec::new();
    for _ in 0..ROUNDS {
        let before = main_thread_seconds(member);
        let begun = Instant::now();
        let finished = cluster.sdm().run_for_people(&split_arguments(line));
        latencies_ms.push(begun.elapsed().as_secs_f64() * 1e3);
        raft_ms.push((main_thread_seconds(member) - before) * 1e3);
        let printed = finished.stdout.lines().count();
        assert!(finished.code == 0 && printed >= rows, "`{line}` printed {printed} lines: {}", finished.stderr);
    }
    println!("{line}, {rows} rows: {:.0} ms, {:.1} ms of CPU on Raft's thread", median(latencies_ms), median(raft_ms));
}

/// The list of clones has hundreds of pages, and each is one request.
async fn report_pages(cluster: &Cluster) {
    let member = cluster.pid("node-a");
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address_of("node-a"))).expect("an address");
    let mut client = DiskServiceClient::new(endpoint.connect().await.expect("a connection"));
    let mut page_token = String::new();
    let mut raft_ms = Vec::new();
    loop {
        let page = Some(v1::PageRequest { page_size: u32::MAX, page_token });
        let before = main_thread_seconds(member);
        let response = client.list_disks(v1::ListDisksRequest { page, ..Default::default() }).await.expect("a page");
        raft_ms.push((main_thread_seconds(member) - before) * 1e3);
        page_token = response.into_inner().page.unwrap_or_default().next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    let most_ms = raft_ms.iter().copied().fold(0.0, f64::max);
    println!("  {} pages, each with at most {most_ms:.1} ms of CPU on Raft's thread", raft_ms.len());
}

fn linked_clones(cluster: &Cluster) {
    let sdm = &cluster.sdm();
    let clones = setting("SDM_BENCH_CLONES", 1_000);
    let snapshot = |number| padded("snapshot", number, NAME_BYTES_MAX);
    let clone = |number| padded("clone", number, NAME_BYTES_MAX);
    done(sdm, "disk create base --domain source --size 1M");
    for number in 1..CHAIN_MAX {
        done(sdm, &format!("snapshot create base {}", snapshot(number)));
    }
    let newest = snapshot(CHAIN_MAX - 1);
    in_parallel(0..clones, |number| {
        _ = done(sdm, &format!("disk clone base {} --linked --snapshot {newest}", clone(number)))
    });
    report(cluster, "disk list", clones);
    tokio::runtime::Runtime::new().expect("a runtime").block_on(report_pages(cluster));
    report(cluster, "disk show base", CHAIN_MAX);
    report(cluster, "snapshot list base", CHAIN_MAX - 1);

    done(sdm, "domain set source --retention 1d");
    in_parallel(0..clones, |number| _ = done(sdm, &format!("disk delete {} --yes", clone(number))));
    report(cluster, "gc trash list", clones);
}

fn replicas_and_jobs(cluster: &Cluster) {
    let sdm = &cluster.sdm();
    let disk = |number| padded("disk", number, NAME_BYTES_MAX - REPLICA_NAME_BYTES_MAX - 1);
    in_parallel(0..REPLICAS_MAX, |number| {
        let replica = padded("replica", number, REPLICA_NAME_BYTES_MAX);
        done(sdm, &format!("disk create {} --domain source --size 1M --format qcow2", disk(number)));
        done(sdm, &format!("replica create {replica} --disks {} --to target", disk(number)));
    });
    report(cluster, "replica list", REPLICAS_MAX);

    done(sdm, "domain limit target 1K");
    in_parallel(0..REPLICAS_MAX, |number| {
        let copy = padded("copy", number, NAME_BYTES_MAX);
        done(sdm, &format!("disk copy {} {copy} --to target --no-wait", disk(number)));
    });
    for line in ["job list", "lock list"] {
        report(cluster, line, REPLICAS_MAX);
    }
}

fn definitions(cluster: &Cluster) {
    let sdm = &cluster.sdm();
    let directory = cluster.scratch().dir("definitions");
    in_parallel(0..DEFINITIONS_MAX, |number| {
        let name = padded("vm", number, NAME_BYTES_MAX);
        let file = directory.join(format!("{number}.xml"));
        let disk = "<disk><source sdm='base'/><target dev='vda' bus='virtio'/><readonly/></disk>";
        let parts =
            format!("<name>{name}</name><memory>65536</memory><os><type>hvm</type></os><devices>{disk}</devices>");
        std::fs::write(&file, format!("<domain type='qemu'>{parts}</domain>")).expect("the definition is written");
        done(sdm, &format!("vm define {}", text(&file)));
    });
    report(cluster, "vm list", DEFINITIONS_MAX);
}

pub fn run() {
    let cluster = Cluster::start(&Topology::standard());
    for domain in ["source", "target"] {
        cluster.make_domain(domain);
    }
    linked_clones(&cluster);
    definitions(&cluster);
    replicas_and_jobs(&cluster);
}
