//! Compares a member that has a million volumes with one that has a thousand: memory, time from startup to the first
//! linearizable read, and latency with and without a snapshot in progress. Also measures a restart with a long log of
//! small entries, and a three-member cluster under load in which two members received the state as a snapshot.
//!
//! ```sh
//! cargo bench -p sdm -- scale           # SDM_BENCH_VOLUMES to change it; SDM_BENCH_SHAPES=restart or page for that alone
//! ```

mod load;
mod member;
mod times;

use crate::settings::setting;
use load::Load;
use member::Filled;
use member::Member;
use sdm_proto::wire::v1;
use std::time::Duration;
use std::time::Instant;
use times::Times;
use tonic::transport::Channel;

/// Calls of each kind that are timed, one after another.
const CALLS: u64 = 2_000;

/// Number of waiting lock requests in the run that has them.
const WAITING: u64 = 9_000;

/// Time to settle after startup, and duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(10);

/// Timeout for writing enough log to trigger a snapshot.
const LOG_TIME: Duration = Duration::from_secs(1_800);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time of load before the snapshot begins, at least.
const BEFORE: Duration = Duration::from_secs(2);

/// Longer than a member caches its status page.
const PAGE_CACHE: Duration = Duration::from_millis(1_100);

/// Spreads calls evenly over the disks.
fn number(call: u64, disks: u64) -> u64 {
    call.wrapping_mul(0x9e37_79b9_7f4a_7c15) % disks
}

async fn show(channel: &Channel, disks: u64) -> Times {
    let mut client = v1::disk_service_client::DiskServiceClient::new(channel.clone());
    let mut times = Times::default();
    for call in 0..CALLS {
        let disk = sdm_state::fill::disk_name(number(call, disks));
        let begun = Instant::now();
        let shown = client.get_disk(v1::GetDiskRequest { disk }).await.expect("a disk").into_inner();
        times.add(begun.elapsed());
        assert!(!shown.disk.expect("the disk").volumes.is_empty());
    }
    times
}

async fn status(channel: &Channel) -> Times {
    let mut client = v1::cluster_service_client::ClusterServiceClient::new(channel.clone());
    let mut times = Times::default();
    for _ in 0..CALLS / 10 {
        let begun = Instant::now();
        let status = client.get_status(v1::GetStatusRequest::default()).await.expect("a status").into_inner();
        times.add(begun.elapsed());
        assert!(status.has_quorum);
    }
    times
}

async fn page(channel: &Channel) -> Times {
    let mut client = v1::disk_service_client::DiskServiceClient::new(channel.clone());
    let mut times = Times::default();
    for _ in 0..CALLS / 20 {
        let page = Some(v1::PageRequest { page_size: 100, page_token: String::new() });
        let request = v1::ListDisksRequest { page, domain: "fill-0".to_owned(), ..Default::default() };
        let begun = Instant::now();
        client.list_disks(request).await.expect("a page");
        times.add(begun.elapsed());
    }
    times
}

/// Times a page of the status page. The pause lets the member's cache expire, so each request is rendered.
fn web_page(member: &Member, path: &str, calls: u64, pause: Duration) -> Times {
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let url = format!("http://{}{path}", member.http_address);
    let mut times = Times::default();
    for _ in 0..calls {
        std::thread::sleep(pause);
        let begun = Instant::now();
        let page = agent.get(&url).call().expect("a page").body_mut().read_to_string().expect("its text");
        times.add(begun.elapsed());
        assert!(page.ends_with("</html>") || page.contains("\nsdm_disks "));
    }
    times
}

fn web_page_figures(member: &Member, disks: u64) {
    let disk = sdm_state::fill::disk_name(disks / 2);
    let (detail, search) = (format!("/object?name=disk/{disk}"), format!("/object?name={disk}"));
    for (what, path) in [("overview", "/"), ("disk list", "/disks"), ("one disk", &detail), ("search", &search)] {
        println!("  status page, {what:<9}  {}", web_page(member, path, 10, PAGE_CACHE));
    }
    println!("  status page, cached     {}", web_page(member, "/", CALLS, Duration::ZERO));
    println!("  metrics                 {}", web_page(member, "/metrics", CALLS, Duration::ZERO));
}

/// Times acquiring and releasing an uncontended lock.
async fn locks(channel: &Channel) -> Times {
    let mut session = load::Session::open(channel.clone(), "probe").await;
    let mut times = Times::default();
    for _ in 0..CALLS / 2 {
        let begun = Instant::now();
        session.pair(vec![load::resource("user/quiet".to_owned())]).await;
        times.add(begun.elapsed());
    }
    session.close().await;
    times
}

/// Prints the measurements that need no load.
async fn quiet_figures(label: &str, volumes: u64, waiting: u64) -> Filled {
    let disks = (volumes / 10).max(1);
    let filled = Filled::make(volumes, disks, waiting);
    let member = filled.start().await;
    println!(
        "{label}: {} bytes of snapshot; serving {:.2} s after its start",
        filled.snapshot_bytes(),
        member.serving_after
    );
    println!("  resident {:.0} MiB, at most so far {:.0} MiB", member.resident_mib(), member.peak_mib());
    println!("  disk show    {}", show(&member.channel, disks).await);
    println!("  status       {}", status(&member.channel).await);
    println!("  a page of a domain's disks  {}", page(&member.channel).await);
    println!("  lock pair    {}", locks(&member.channel).await);
    web_page_figures(&member, disks);
    let before = member.cpu_seconds();
    tokio::time::sleep(IDLE).await;
    println!("  idle         {:.2} % of a core", (member.cpu_seconds() - before) / IDLE.as_secs_f64() * 100.0);
    drop(member);
    filled
}

/// Measures the latency of short requests while a load makes the member write a snapshot.
async fn snapshot_figures(filled: &Filled) {
    let member = filled.start().await;
    let loading = Load::large(&member.channel);
    let probe = tokio::spawn(load::probe(member.channel.clone()));
    let begun = Instant::now();
    let snapshot = filled.next_snapshot().await;
    assert!(snapshot.begun - begun > BEFORE, "the snapshot began before there was anything to compare with");
    loading.end().await;
    probe.abort();
    let took = snapshot.ended - snapshot.begun;
    println!("snapshot beside a load of {} MiB: {:.2} s, {} bytes", loading_mib(), took.as_secs_f64(), snapshot.bytes);
    let (before, meanwhile) = load::probed(snapshot.begun, snapshot.ended);
    println!("  lock pair, load, no snapshot    {before}");
    println!("  lock pair, load and snapshot    {meanwhile}");
    println!("  resident {:.0} MiB, at most so far {:.0} MiB", member.resident_mib(), member.peak_mib());
}

/// Measures the slowest restart: the member is killed while writing a snapshot, and replays all entries since the
/// previous one.
async fn restart_figures(filled: &Filled) {
    let member = filled.start().await;
    let loading = Load::small(&member.channel);
    let begun = Instant::now();
    while !filled.writes_snapshot() {
        assert!(begun.elapsed() < LOG_TIME, "no snapshot is due, with a log of {} bytes", filled.log_bytes());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loading.end().await;
    let applied = revision(&member.channel).await;
    // Kill the member without a clean shutdown.
    drop(member);
    assert!(filled.writes_snapshot(), "the snapshot was written before the member died");
    let log_mib = filled.log_bytes() >> 20;
    let member = filled.start().await;
    println!(
        "restart with a log of {log_mib} MiB of small entries (up to {applied}): serving {:.2} s after its start, at most {:.0} MiB",
        member.serving_after,
        member.peak_mib()
    );
}

async fn revision(channel: &Channel) -> u64 {
    let mut client = v1::cluster_service_client::ClusterServiceClient::new(channel.clone());
    client.get_status(v1::GetStatusRequest::default()).await.expect("a status").into_inner().revision
}

/// Joins two members to the populated one while it serves, then measures through one of them.
async fn cluster_figures(filled: &Filled, disks: u64) {
    let first = filled.start().await;
    let begun = Instant::now();
    let loading = Load::small(&first.channel);
    tokio::time::sleep(BEFORE).await;
    let joining = Instant::now();
    let second = filled.join("second").await;
    let joined = Instant::now();
    loading.end().await;
    let (before, meanwhile) = load::probed(joining, joined);
    println!("a member joins under load: serving {:.2} s after its start", second.serving_after);
    println!("  lock pair, {:.0} s before  {before}", (joining - begun).as_secs_f64());
    println!("  lock pair, meanwhile     {meanwhile}");
    println!("  at most {:.0} MiB of the one that sends, {:.0} MiB of the other", first.peak_mib(), second.peak_mib());
    let _third = filled.join("third").await;
    let voters = async || {
        let mut client = v1::cluster_service_client::ClusterServiceClient::new(second.channel.clone());
        let status = client.get_status(v1::GetStatusRequest::default()).await.expect("a status").into_inner();
        status.members.iter().filter(|member| member.role != "learner" && member.lag < 10).count()
    };
    while voters().await < 3 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    println!("through one of three");
    println!("  disk show    {}", show(&second.channel, disks).await);
    println!("  status       {}", status(&second.channel).await);
    println!("  lock pair    {}", locks(&second.channel).await);
}

fn loading_mib() -> u64 {
    load::written_bytes() >> 20
}

pub fn run() {
    let volumes = setting("SDM_BENCH_VOLUMES", 1_000_000_u64);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    let disks = (volumes / 10).max(1);
    runtime.block_on(async {
        if std::env::var("SDM_BENCH_SHAPES").is_ok_and(|selected| selected == "restart") {
            return restart_figures(&Filled::make(volumes, disks, 0)).await;
        }
        if std::env::var("SDM_BENCH_SHAPES").is_ok_and(|selected| selected == "page") {
            let filled = Filled::make(volumes, disks, WAITING);
            println!("{disks} disks, {volumes} volumes, {WAITING} waiting requests");
            return web_page_figures(&filled.start().await, disks);
        }
        drop(quiet_figures("1000 volumes", 1_000, 0).await);
        drop(quiet_figures("1000 volumes, 9000 waiting requests", 1_000, WAITING).await);
        let filled = quiet_figures(&format!("{volumes} volumes"), volumes, 0).await;
        snapshot_figures(&filled).await;
        cluster_figures(&filled, disks).await;
        drop(filled);
        restart_figures(&Filled::make(volumes, disks, 0)).await;
    });
}
