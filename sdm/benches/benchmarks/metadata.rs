//! Compares three durable members with three etcd 3.4 members on the same disk. Each round measures etcd's lock pairs,
//! sdm's lock pairs, and the sparse raw disks that sdm creates with one worker, so that a drift of the machine affects
//! all alike. A pair locks and unlocks a free name. Clients are spread over all members.
//!
//! `cargo bench -p sdm -- metadata`
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `SDM_BENCH_SECONDS` | 5 | The duration of one measurement. |
//! | `SDM_BENCH_ROUNDS` | 3 | The rounds of which the medians are taken. |
//! | `SDM_BENCH_CLIENTS` | 1,64 | The numbers of clients. |
//! | `SDM_BENCH_SHAPES` | own | `own`: a connection per client. `shared`: one per member, for locks only. |
//! | `SDM_BENCH_DOMAINS` | 1 | The numbers of domains that get disks. Empty measures only locks. |
//! | `SDM_BENCH_TLS` | 0 | 1: both systems use mutual TLS 1.3, with certificates from the same CA. |

use crate::etcd::Etcd;
use crate::settings::list;
use crate::settings::setting;
use crate::statistics::median;
use crate::statistics::quantile;
use crate::usage::cpu_seconds;
use crate::usage::tree_cpu_seconds;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use serde_json::Value;
use std::time::Duration;

const WORKER: &str = "host-1";

/// The results of one measurement. The CPU times are per operation.
#[derive(Clone, Copy, Debug)]
struct Figures {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    members_cpu_us: f64,
    worker_cpu_us: f64,
}

impl Figures {
    /// Reads the report of `sdm bench`.
    fn of_report(report: &Value, members_cpu_seconds: f64, worker_cpu_seconds: f64) -> Self {
        let field = |name: &str| report[name].as_f64().expect("a number");
        Self {
            per_second: field("ops_per_sec"),
            p50_us: field("p50_us"),
            p99_us: field("p99_us"),
            members_cpu_us: members_cpu_seconds * 1e6 / field("ops"),
            worker_cpu_us: worker_cpu_seconds * 1e6 / field("ops"),
        }
    }
}

/// Prints the medians of the rounds, and returns them.
fn summarize(label: &str, rounds: &[Figures]) -> Figures {
    let of = |field: fn(&Figures) -> f64| median(rounds.iter().map(field).collect());
    let medians = Figures {
        per_second: of(|round| round.per_second),
        p50_us: of(|round| round.p50_us),
        p99_us: of(|round| round.p99_us),
        members_cpu_us: of(|round| round.members_cpu_us),
        worker_cpu_us: of(|round| round.worker_cpu_us),
    };
    let rates: Vec<f64> = rounds.iter().map(|round| round.per_second).collect();
    println!(
        "{label:<22} {:>8.0} {:>8.2} {:>8.2} {:>12.0} {:>11.0}   {rates:.0?}",
        medians.per_second,
        medians.p50_us / 1000.0,
        medians.p99_us / 1000.0,
        medians.members_cpu_us,
        medians.worker_cpu_us
    );
    medians
}

/// Both systems and the measurement settings.
struct Comparison {
    cluster: Cluster,
    etcd: Option<Etcd>,
    seconds: u64,
    rounds: u64,
}

impl Comparison {
    fn etcd_locks(&self, etcd: &Etcd, clients: u32, connections: u32) -> Figures {
        let cpu = || etcd.pids().into_iter().map(cpu_seconds).sum::<f64>();
        let before = cpu();
        let latencies = etcd.measure(clients, connections, Duration::from_secs(self.seconds));
        let pairs = latencies.len() as f64;
        Figures {
            per_second: pairs / self.seconds as f64,
            p50_us: quantile(&latencies, 0.5) as f64,
            p99_us: quantile(&latencies, 0.99) as f64,
            members_cpu_us: (cpu() - before) * 1e6 / pairs,
            worker_cpu_us: 0.0,
        }
    }

    fn locks(&self, clients: u32, connections: u32) -> Figures {
        let before = self.sum_over_members(cpu_seconds);
        let report = self.load("locks", clients, ["--connections", &connections.to_string()]);
        assert_eq!(report["errors"], 0, "{report}");
        Figures::of_report(&report, self.sum_over_members(cpu_seconds) - before, 0.0)
    }

    /// The disks are deleted afterwards. That is not timed, but the CPU times include it.
    fn disks(&self, clients: u32, domain_count: u32) -> Figures {
        let cpu = || (self.sum_over_members(tree_cpu_seconds), tree_cpu_seconds(self.cluster.pid(WORKER)));
        let before = cpu();
        let report = self.load("disks", clients, ["--domain", &domain_names(domain_count).join(",")]);
        let after = cpu();
        if ["errors", "disks_left", "garbage_left"].iter().any(|count| report[count] != 0) {
            println!("a round had errors or left disks behind: {report}");
        }
        Figures::of_report(&report, after.0 - before.0, after.1 - before.1)
    }

    fn load(&self, kind: &str, clients: u32, [option, value]: [&str; 2]) -> Value {
        let (clients, seconds) = (clients.to_string(), self.seconds.to_string());
        self.cluster.sdm().done(&["bench", kind, "--clients", &clients, "--seconds", &seconds, option, value])
    }

    fn sum_over_members(&self, of_process: fn(u32) -> f64) -> f64 {
        self.cluster.member_names().iter().map(|name| of_process(self.cluster.pid(name))).sum()
    }

    fn compare(&self, clients: u32, connections: u32, domain_counts: &[u32]) {
        println!("\n{clients} clients, {connections} connections to each member");
        let (mut etcd, mut locks, mut disks) = (Vec::new(), Vec::new(), vec![Vec::new(); domain_counts.len()]);
        for _ in 0..self.rounds {
            etcd.extend(self.etcd.as_ref().map(|etcd| self.etcd_locks(etcd, clients, connections)));
            locks.push(self.locks(clients, connections));
            for (rounds, count) in disks.iter_mut().zip(domain_counts) {
                rounds.push(self.disks(clients, *count));
            }
        }
        println!("{:<22}    per s   p50 ms   p99 ms   members us   worker us   rates of the rounds", "");
        let etcd = self.etcd.is_some().then(|| summarize("etcd lock pairs", &etcd));
        let locks = summarize("sdm lock pairs", &locks);
        let summarize_disks = |(rounds, count): (Vec<_>, _)| summarize(&format!("sdm disks, {count} domains"), &rounds);
        let disks: Vec<Figures> = disks.into_iter().zip(domain_counts).map(summarize_disks).collect();
        let Some(etcd) = etcd else { return };
        println!(
            "locks relative to etcd: rate {:.2}, p50 {:.2}, p99 {:.2}, CPU {:.2}",
            locks.per_second / etcd.per_second,
            locks.p50_us / etcd.p50_us,
            locks.p99_us / etcd.p99_us,
            locks.members_cpu_us / etcd.members_cpu_us
        );
        for (disks, count) in disks.iter().zip(domain_counts) {
            println!("disks per etcd pair, {count} domains: {:.2}", disks.per_second / etcd.per_second);
        }
    }
}

fn domain_names(count: u32) -> Vec<String> {
    (1..=count).map(|number| format!("d{number}")).collect()
}

/// Number of log entries from the begin of a disk creation to its commit, inclusive. Takes the minimum of several runs,
/// because heartbeats may come in between.
fn entries_per_disk(cluster: &Cluster) -> u64 {
    let entries = |number: u32| {
        let name = format!("one-{number}");
        let created = cluster.sdm().done(&["disk", "create", &name, "--domain", "d1", "--size", "1GiB"]);
        cluster.sdm().done(&["disk", "delete", &name]);
        let index = |value: &Value| value.as_u64().expect("an index");
        let txn = &created["transaction"];
        index(&txn["revision"]) + 1 - index(&txn["history"][0]["index"])
    };
    (0..10).map(entries).min().unwrap_or_default()
}

pub fn run() {
    let (seconds, rounds) = (setting("SDM_BENCH_SECONDS", 5), setting("SDM_BENCH_ROUNDS", 3));
    let tls = setting("SDM_BENCH_TLS", 0) != 0;
    let domain_counts: Vec<u32> = list("SDM_BENCH_DOMAINS", "1");
    let cluster = Cluster::start(&Topology { tls, ..Topology::three_members() });
    for name in domain_names(domain_counts.iter().copied().max().unwrap_or(1)) {
        cluster.make_domain(&name);
        cluster.await_reach(&name, &[WORKER]);
    }
    let identities = tls.then(|| (cluster.identity(Role::Member, "etcd"), cluster.identity(Role::Operator, "etcd")));
    let has_etcd = ready("the comparison with etcd (Debian package etcd-server)", &[Need::Tool("etcd")]);
    let etcd = has_etcd.then(|| Etcd::start_with(identities));
    println!("{}, medians of {rounds} rounds of {seconds} s", if tls { "mutual TLS" } else { "plain text" });
    println!("CPU time is per operation, and includes the deletion of a disk");
    println!("log entries per disk: {}", entries_per_disk(&cluster));
    let comparison = Comparison { cluster, etcd, seconds, rounds };
    for clients in list("SDM_BENCH_CLIENTS", "1,64") {
        for connections in list::<String>("SDM_BENCH_SHAPES", "own") {
            match connections.as_str() {
                "own" => comparison.compare(clients, clients, &domain_counts),
                "shared" if clients > 1 => comparison.compare(clients, 1, &[]),
                // One client cannot share.
                "shared" => {}
                other => panic!("SDM_BENCH_SHAPES has the invalid value {other:?}"),
            }
        }
    }
}
