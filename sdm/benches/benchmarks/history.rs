//! Measures the history archive: filtered queries over a million transactions through a real member, that member's idle
//! memory, and the rate of disk creation with and without an archive.
//!
//! ```sh
//! cargo bench -p sdm -- history     # SDM_BENCH_TRANSACTIONS, SDM_BENCH_SECONDS, SDM_BENCH_ROUNDS
//! ```

use crate::settings::setting;
use crate::statistics::median;
use crate::synthetic_history;
use crate::synthetic_history::Synthetic;
use crate::usage::memory_mib;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::children_of;
use std::time::Duration;
use std::time::Instant;

/// Runs of each query.
const RUNS: u64 = 11;

/// Waits until the member has ended its sled process, and prints its memory.
fn print_idle_memory(cluster: &Cluster, when: &str) {
    let (pid, mut sled_mib) = (cluster.pid("node-a"), 0.0_f64);
    let mut used_at = Instant::now();
    // The verification after a start pauses for five seconds between databases.
    while used_at.elapsed() < Duration::from_secs(7) {
        for child in children_of(pid) {
            (sled_mib, used_at) = (sled_mib.max(memory_mib(child, "VmRSS")), Instant::now());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let [resident, heap] = ["VmRSS", "RssAnon"].map(|field| memory_mib(pid, field));
    println!("idle member {when}: {resident:.1} MiB resident, {heap:.1} MiB of it heap; sled had {sled_mib:.1} MiB");
}

fn queries(history: Synthetic) {
    let mut cluster = Cluster::prepare(&Topology::standard().hosts(&[]));
    let begun = Instant::now();
    history.seed(&cluster);
    let bytes = synthetic_history::open_archive(&cluster.path("node-a")).condition(0).bytes;
    let (count, seconds) = (history.transactions, begun.elapsed().as_secs_f64());
    println!("{count} transactions and {} events: {} MiB, written in {seconds:.0} s", 5 * count, bytes >> 20);
    cluster.start_node("node-a");
    cluster.await_members(1);
    print_idle_memory(&cluster, "after its start");
    // Each run asks for other records, so that sled has not cached them.
    let line = |template: &str, run: u64| {
        let number = (2 * run + 1) * count / (2 * RUNS);
        let (id, month) = (synthetic_history::id("txn", number).to_string(), format!("2020-{:02}", run + 1));
        template.replace("DISK", &format!("vm-{}", number / 2)).replace("ID", &id).replace("MONTH", &month)
    };
    println!("whole commands, in ms:   first  median  longest  items");
    for template in [
        "txn list --object DISK --kind disk-delete",
        "txn list --open",
        "txn show ID",
        "txn log --object DISK",
        "txn list --actor rare@ --limit 20",
        "txn list --actor rare@",
        "txn list --actor nobody",
        "txn list --kind disk-move",
        "txn list --since MONTH --until MONTH --kind disk-delete --actor user3 --limit 100",
        "txn list --limit 100",
        "events --object DISK",
        "events --kind disk-gone --until MONTH --limit 100",
    ] {
        let (mut times, mut items) = (Vec::new(), 0);
        for run in 0..RUNS {
            let mut command = cluster.sdm().command(&["-o", "jsonl"]);
            let begun = Instant::now();
            let output = command.args(line(template, run).split(' ')).output().expect("sdm runs");
            times.push(begun.elapsed().as_secs_f64() * 1e3);
            assert!(output.status.success() && output.stderr.is_empty(), "{template}: {output:?}");
            items = output.stdout.iter().filter(|byte| **byte == b'\n').count();
        }
        let (first, longest) = (times[0], times.iter().copied().fold(0.0, f64::max));
        println!("{first:>30.1} {:>7.1} {longest:>8.1} {items:>6}  sdm {template}", median(times));
    }
    print_idle_memory(&cluster, "after the queries");
}

fn disks_per_second(options: &[&str], seconds: u64) -> f64 {
    let mut cluster = Cluster::prepare(&Topology::three_members());
    for name in cluster.member_names() {
        cluster.add_options(&name, options);
        cluster.start_node(&name);
    }
    cluster.await_members(3);
    cluster.start_node("host-1");
    cluster.await_worker("host-1");
    cluster.make_domain("d");
    cluster.await_reach("d", &["host-1"]);
    let arguments = ["bench", "disks", "--clients", "64", "--seconds", &seconds.to_string(), "--domain", "d"];
    let rate = cluster.sdm().done(&arguments)["ops_per_sec"].as_f64().expect("a rate");
    if options.is_empty() {
        // The rate counts only if the archive has kept up.
        cluster.sdm().done(&["events", "--since", "0", "--kind", "member"]);
    }
    rate
}

pub fn run() {
    queries(Synthetic { transactions: setting("SDM_BENCH_TRANSACTIONS", 1_000_000), days: 360 });
    let seconds = setting("SDM_BENCH_SECONDS", 10);
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for round in 0..setting("SDM_BENCH_ROUNDS", 5) {
        // The order alternates, so that a drift of the machine affects both alike.
        for has_archive in [round % 2 == 0, round % 2 == 1] {
            let (rates, options) =
                if has_archive { (&mut with, &[][..]) } else { (&mut without, &["--no-history"][..]) };
            rates.push(disks_per_second(options, seconds));
        }
    }
    if !with.is_empty() {
        println!("disks/s without an archive: {without:.0?}\ndisks/s with an archive:    {with:.0?}");
        println!("change of the median: {:+.1} %", (median(with) / median(without) - 1.0) * 100.0);
    }
}
