//! Measures how long three durable members and one worker take to scan, adopt and detach an oVirt domain on a local disk.
//!
//! ```sh
//! cargo bench -p sdm -- adoption     # SDM_BENCH_VOLUMES=10000, SDM_BENCH_LAYERS=1,4
//! cargo bench -p sdm -- ovirt-lvm    # SDM_BENCH_VOLUMES=1900; a volume group, which needs root and lvm2
//! ```

use crate::settings::list;
use crate::settings::setting;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_cluster::volume_group::EXTENT;
use sdm_test_cluster::volume_group::NEEDS_LVM;
use sdm_test_cluster::volume_group::VolumeGroup;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use std::time::Instant;

pub fn run() {
    let volumes = setting("SDM_BENCH_VOLUMES", 10_000_u32);
    for layers in list::<u32>("SDM_BENCH_LAYERS", "1,4") {
        let (cluster, disks) = (Cluster::start(&Topology::three_members()), volumes / layers);
        let domain = OvirtDomain::new(&cluster.scratch().dir("data"), 1, "data", 5);
        domain.fill(disks, layers);
        measure(&cluster, &format!("domain attach {} --local", text(&domain.root)), disks, layers);
    }
}

pub fn run_block() {
    if !ready("the benchmark of a volume group", NEEDS_LVM) {
        return;
    }
    let volumes = setting("SDM_BENCH_VOLUMES", 1900_u32);
    for layers in list::<u32>("SDM_BENCH_LAYERS", "1,4") {
        let (cluster, disks) = (Cluster::start(&Topology::three_members()), volumes / layers);
        let mut group =
            VolumeGroup::create(&cluster.scratch().dir("data"), 1, "data", &[u64::from(volumes + 100) * EXTENT]);
        group.fill(disks, layers);
        measure(&cluster, &group.attach_line(""), disks, layers);
        assert_eq!(group.volumes().values().filter_map(|volume| volume.slot()).count() as u32, disks * layers);
    }
}

fn measure(cluster: &Cluster, attach: &str, disks: u32, layers: u32) {
    // The adoption's syncs must not pay for building the domain.
    sdm_test_processes::run("sync", &["-f", text(cluster.scratch().path())]);
    let timed = |line: &str| {
        let began = Instant::now();
        (cluster.sdm().done(&split_arguments(line)), began.elapsed().as_secs_f64())
    };
    let (plan, dry_run_s) = timed(&format!("{attach} --dry-run"));
    assert_eq!(plan["images"].as_array().map(Vec::len), Some(disks as usize));
    let (attached, attach_s) = timed(attach);
    let txn = &attached["transaction"];
    assert!(text_of(txn, "summary").ends_with(&format!("with {disks} disks")), "{txn}");
    let entries = txn["revision"].as_u64().zip(txn["began_index"].as_u64()).map_or(0, |(end, begin)| end + 1 - begin);
    timed("domain maintenance data");
    let (_, detach_s) = timed("domain detach data --yes");
    println!(
        "{disks:>6} disks of {layers} volumes: dry run {dry_run_s:.1} s, attach {attach_s:.1} s, {entries} log entries, \
         detach {detach_s:.1} s"
    );
}
