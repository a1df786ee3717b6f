//! Compares how many sparse raw disks three durable members and one worker create per second in a domain with sanlock
//! and in one without. The target is at least half the rate. It needs the package sanlock.
//!
//! ```sh
//! cargo bench -p sdm --bench leases     # SDM_BENCH_SECONDS, SDM_BENCH_ROUNDS, SDM_BENCH_CLIENTS=1,64
//! ```

#[path = "../tests/processes/cluster/mod.rs"]
mod cluster;
#[path = "../tests/processes/host/mod.rs"]
mod host;

use cluster::Cluster;
use cluster::Shape;
use host::Sanlock;

fn setting(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| default.to_owned())
}

fn main() {
    let seconds = setting("SDM_BENCH_SECONDS", "10");
    let rounds: u32 = setting("SDM_BENCH_ROUNDS", "3").parse().expect("SDM_BENCH_ROUNDS is a number");
    let cluster = Cluster::start(&Shape::usual());
    let _daemon = Sanlock::start(&cluster.sanlock_dir("host-1"));
    for name in ["plain", "leased"] {
        cluster.make_domain(name);
        cluster.await_reach(name, &["host-1"]);
    }
    cluster.sdm().done(&["domain", "sanlock", "enable", "leased", "--io-timeout", "2s"]);
    for clients in setting("SDM_BENCH_CLIENTS", "1,64").split(',') {
        let rate = |domain: &str| {
            let report = cluster.sdm().done(&[
                "bench",
                "disks",
                "--clients",
                clients,
                "--seconds",
                &seconds,
                "--domain",
                domain,
            ]);
            assert!(report["first_error"].is_null(), "{report}");
            report["ops_per_sec"].as_f64().expect("a rate")
        };
        // The domains alternate, so that a change in the machine's load affects both.
        for _ in 0..rounds {
            let (plain, leased) = (rate("plain"), rate("leased"));
            println!(
                "{clients:>3} clients: {plain:>6.0} disks/s without leases, {leased:>6.0} with leases, ratio {:.2}",
                leased / plain
            );
        }
    }
}
