//! Measures how long three durable members and one worker take to survey, adopt and detach an oVirt domain on a local disk.
//!
//! ```sh
//! cargo bench -p sdm -- adoption     # SDM_BENCH_VOLUMES=10000, SDM_BENCH_LAYERS=1,4
//! ```

use crate::cluster::Cluster;
use crate::cluster::Topology;
use crate::cluster::text_of;
use crate::host;
use crate::ovirt_domain::OvirtDomain;
use crate::settings::list;
use crate::settings::setting;
use std::time::Instant;

pub fn run() {
    let volumes = setting("SDM_BENCH_VOLUMES", 10_000_u32);
    for layers in list::<u32>("SDM_BENCH_LAYERS", "1,4") {
        let (cluster, disks) = (Cluster::start(&Topology::standard()), volumes / layers);
        let domain = OvirtDomain::new(&cluster.scratch().dir("data"), 1, "data", 5);
        domain.fill(disks, layers);
        // The adoption's syncs must not pay for building the domain.
        host::run("sync", &["-f", host::text(&domain.root)]);
        let timed = |options: &[&str]| {
            let began = Instant::now();
            let result =
                cluster.sdm().done(&[&["domain", "attach", host::text(&domain.root), "--local"], options].concat());
            (result, began.elapsed().as_secs_f64())
        };
        let (plan, survey_s) = timed(&["--dry-run"]);
        assert_eq!(plan["images"].as_array().map(Vec::len), Some(disks as usize));
        let (attached, attach_s) = timed(&[]);
        let txn = &attached["transaction"];
        assert!(text_of(txn, "summary").ends_with(&format!("with {disks} disks")), "{txn}");
        let entries =
            txn["revision"].as_u64().zip(txn["began_index"].as_u64()).map_or(0, |(end, begin)| end + 1 - begin);
        cluster.sdm().done(&["domain", "maintenance", "data"]);
        let began = Instant::now();
        cluster.sdm().done(&["domain", "detach", "data", "--yes"]);
        let detach_s = began.elapsed().as_secs_f64();
        println!(
            "{disks:>6} disks of {layers} volumes: dry run {survey_s:.1} s, attach {attach_s:.1} s, {entries} log entries, \
             detach {detach_s:.1} s"
        );
    }
}
