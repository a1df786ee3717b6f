//! Compares how many sparse raw disks three durable members and one worker create per second in a domain with sanlock
//! and in one without. The target is at least half the rate. It needs the package sanlock.
//!
//! ```sh
//! cargo bench -p sdm -- leases     # SDM_BENCH_SECONDS, SDM_BENCH_ROUNDS, SDM_BENCH_CLIENTS=1,64
//! ```

use crate::settings::list;
use crate::settings::setting;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Sanlock;

pub fn run() {
    let seconds = setting("SDM_BENCH_SECONDS", 10_u32).to_string();
    let rounds = setting("SDM_BENCH_ROUNDS", 3_u32);
    let cluster = Cluster::start(&Topology::three_members());
    let _daemon = Sanlock::start(&cluster.sanlock_dir("host-1"));
    for name in ["plain", "leased"] {
        cluster.make_domain(name);
        cluster.await_reach(name, &["host-1"]);
    }
    cluster.sdm().done(&["domain", "sanlock", "enable", "leased", "--io-timeout", "2s"]);
    for clients in list::<String>("SDM_BENCH_CLIENTS", "1,64") {
        let rate = |domain: &str| {
            let report = cluster.sdm().done(&[
                "bench",
                "disks",
                "--clients",
                &clients,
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
