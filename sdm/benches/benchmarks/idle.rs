//! Measures the CPU time and resident memory of three idle members over one minute.
//!
//! ```sh
//! cargo bench -p sdm -- idle            # SDM_BENCH_SECONDS to change it
//! ```

use crate::settings::setting;
use crate::usage::cpu_seconds;
use crate::usage::memory_mib;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use std::time::Duration;

/// Time that passes before the measurement, so that start-up is not part of it.
const SETTLE: Duration = Duration::from_secs(10);

pub fn run() {
    let seconds = setting("SDM_BENCH_SECONDS", 60);
    let cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("d");
    std::thread::sleep(SETTLE);
    let names = cluster.member_names();
    let before: Vec<f64> = names.iter().map(|name| cpu_seconds(cluster.pid(name))).collect();
    std::thread::sleep(Duration::from_secs(seconds));
    for (name, before) in names.iter().zip(before) {
        let pid = cluster.pid(name);
        let percent = (cpu_seconds(pid) - before) / seconds as f64 * 100.0;
        println!("{name}: {percent:.2} % of a core, {:.1} MiB resident", memory_mib(pid, "VmRSS"));
    }
}
