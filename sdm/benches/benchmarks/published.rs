//! Measures every row of docs/reference/performance.md. It needs root, etcd, and `chaos-tests/lab/libvirt.sh prepare`.
//!
//! ```sh
//! cargo bench -p sdm -- published
//! ```

use std::process::Command;

/// Each benchmark with its settings.
const PARTS: [(&str, &[(&str, &str)]); 7] = [
    ("failover", &[]),
    ("metadata", &[("SDM_BENCH_ROUNDS", "7"), ("SDM_BENCH_SECONDS", "2")]),
    ("data", &[]),
    ("latency", &[]),
    ("backup", &[("SDM_BENCH_ROUNDS", "7")]),
    ("live", &[("SDM_BENCH_ROUNDS", "7")]),
    ("scale", &[]),
];

pub fn run() {
    let program = std::env::current_exe().expect("this program's path");
    for (name, settings) in PARTS {
        println!("\n## {name}\n");
        // Each gets a process of its own, because `latency` enters a network namespace.
        let status = Command::new(&program).arg(name).envs(settings.iter().copied()).status();
        assert!(status.expect("the benchmark starts").success(), "the benchmark {name} has failed");
    }
}
