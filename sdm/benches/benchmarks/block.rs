//! Compares a block domain with LVM and `qemu-img convert` on the same loop device. It needs root and lvm2.
//!
//! ```sh
//! cargo bench -p sdm -- block    # SDM_BENCH_VOLUMES=100,1000,10000, SDM_BENCH_BYTES, SDM_BENCH_ROUNDS
//! ```

use crate::data::Bench;
use crate::data::Image;
use crate::settings::list;
use crate::settings::setting;
use crate::statistics::median;
use futures_util::StreamExt;
use sdm_client::services;
use sdm_proto::wire::v1;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use std::fs::File;
use std::ops::Range;
use std::time::Instant;

const MIB: u64 = 1 << 20;

/// Sparse, with room for 16,000 extents.
const LUN_BYTES: u64 = 2 << 40;

/// The number of volumes at which LVM is measured.
const LVM_VOLUMES: u32 = 1000;

/// The operations of each measurement with one client.
const SAMPLES: u32 = 31;

const CLIENTS: usize = 16;

/// A loop device with direct I/O.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        try_run("losetup", &["--detach", &self.0]);
    }
}

fn median_ms(mut work: impl FnMut(u32)) -> f64 {
    let timed = |round| {
        let begun = Instant::now();
        work(round);
        begun.elapsed().as_secs_f64() * 1000.0
    };
    median((0..SAMPLES).map(timed).collect())
}

/// The milliseconds of an `lvcreate` in a volume group that has `LVM_VOLUMES` volumes. It leaves the device empty.
fn lvcreate_ms(bench: &Bench, device: &str) -> f64 {
    let config = "global{activation=0} backup{backup=0 archive=0} devices{obtain_device_list_from_udev=0}";
    let lvm = |line: &str| {
        sdm_test_processes::run(
            "lvm",
            &[&line.split(' ').collect::<Vec<_>>()[..], &["--devices", device, "--config", config]].concat(),
        )
    };
    let file = bench.path("vg.txt");
    lvm(&format!("pvcreate --metadatasize 128m --metadatacopies 2 {device}"));
    lvm(&format!("vgcreate -s 128m sdmbench {device}"));
    lvm("lvcreate -an -Zn -L128m -n first sdmbench");
    lvm(&format!("vgcfgbackup -f {file} sdmbench"));
    let volume = |number: u32| {
        format!(
            "v{number} {{ id = \"{number:032}\" status = [\"READ\", \"WRITE\", \"VISIBLE\"] segment_count = 1 segment1 {{ \
             start_extent = 0 extent_count = 1 type = \"striped\" stripe_count = 1 stripes = [\"pv0\", {number}] }} }}\n"
        )
    };
    let volumes: String = (1..LVM_VOLUMES).map(volume).collect();
    let saved = std::fs::read_to_string(&file).expect("the backup");
    std::fs::write(&file, saved.replace("logical_volumes {", &format!("logical_volumes {{\n{volumes}")))
        .expect("written");
    lvm(&format!("vgcfgrestore -f {file} sdmbench"));
    let milliseconds = median_ms(|round| drop(lvm(&format!("lvcreate -an -Zn -L128m -n new{round} sdmbench"))));
    sdm_test_processes::run("blkdiscard", &["--force", device]);
    milliseconds
}

/// Creates disks through the API, and returns their number per second.
pub fn fill(cluster: &Cluster, numbers: Range<u32>) -> f64 {
    let endpoints: Vec<String> =
        cluster.member_names().iter().map(|name| cluster.address_of(name).to_owned()).collect();
    let (count, begun) = (numbers.len(), Instant::now());
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        let client = &sdm_client::Cluster::connect(&endpoints, Default::default()).expect("a client");
        let create = |number| async move {
            let request = v1::CreateDiskRequest {
                header: Some(client.new_header()),
                name: format!("fill-{number}"),
                domain: "san".to_owned(),
                size: 1 << 30,
                format: v1::DiskFormat::Qcow2.into(),
                ..Default::default()
            };
            let response = client.call(async |link| services::disks(link).create_disk(request.clone()).await).await;
            let txn = sdm_client::transaction_in(response.expect("a response")).expect("a transaction");
            let ended = sdm_client::wait_for_outcome(client, txn, |_| {}).await.expect("an outcome");
            assert_eq!(ended.phase, "committed", "{ended:?}");
        };
        futures_util::stream::iter(numbers).for_each_concurrent(CLIENTS, create).await;
    });
    count as f64 / begun.elapsed().as_secs_f64()
}

fn metadata(bench: &Bench, lvcreate_ms: f64) {
    println!("lvcreate among {LVM_VOLUMES} volumes: {lvcreate_ms:.0} ms, {:.1} per second\n", 1000.0 / lvcreate_ms);
    println!(
        "| volumes | create | snapshot | bytes of a snapshot | disks per second, {CLIENTS} clients |\n|---|---|---|---|---|"
    );
    let free_bytes = || bench.sdm("domain show san")["free_bytes"].as_u64().expect("the free space");
    let mut present = 0;
    for volumes in list::<u32>("SDM_BENCH_VOLUMES", "100,1000,10000") {
        // Only the last disks count, so that the rate is that of a domain of this size.
        let last = volumes.saturating_sub(500).max(present);
        fill(&bench.cluster, present..last);
        let rate = fill(&bench.cluster, last..volumes);
        let create =
            median_ms(|round| drop(bench.sdm(&format!("disk create d{volumes}-{round} --domain san --size 1G"))));
        let before = free_bytes();
        let snapshot = median_ms(|round| drop(bench.sdm(&format!("snapshot create d{volumes}-{round} first"))));
        let mib = (before - free_bytes()) / u64::from(SAMPLES) / MIB;
        println!("| {volumes} | {create:.1} ms | {snapshot:.1} ms | {mib} MiB | {rate:.0} |");
        present = volumes + 2 * SAMPLES;
    }
}

/// The peer writes to the end of the device, where the domain has only free extents.
fn copies(bench: &Bench, device: &str) {
    let bytes = setting("SDM_BENCH_BYTES", 2_u64 << 30);
    let target =
        format!("driver=raw,offset={},size={bytes},file.driver=host_device,file.filename={device}", LUN_BYTES / 8 * 7);
    let peer = |from: &str, source: &str, _: &str| {
        let options = ["-W", "-m", "16", "-t", "none", "-T", "none", "-n", "--target-image-opts"];
        sdm_test_processes::run("qemu-img", &[&["convert", "-f", from][..], &options, &[source, &target]].concat());
    };
    println!("\n| operation | sdm | peer | median ratio | target | memory |\n|---|---|---|---|---|---|");
    for (row, run) in [("raw, all data, to a LUN", 32 * MIB), ("raw, half holes, to a LUN", 16 * MIB)] {
        bench.make_disk(Image { bytes, run, step: 32 * MIB, mask: 0xFF }, "files", None);
        bench.compare(row, 0.9, "disk copy d new --to san", || bench.delete("new"), peer);
    }
}

pub fn run() {
    if !ready("the benchmark of block domains", &[Need::Root, Need::Tool("lvm"), Need::Tool("qemu-img")]) {
        return;
    }
    let bench = Bench { cluster: Cluster::start(&Topology::three_members()) };
    let file = bench.cluster.path("lun");
    File::create(&file).and_then(|file| file.set_len(LUN_BYTES)).expect("a sparse file");
    let device = LoopDevice(
        sdm_test_processes::run("losetup", &["--find", "--show", "--direct-io=on", text(&file)]).trim().to_owned(),
    );
    let lvcreate_ms = lvcreate_ms(&bench, &device.0);
    bench.cluster.make_domain("files");
    bench.sdm(&format!("domain create san --device {} --volumes 11000", device.0));
    copies(&bench, &device.0);
    println!();
    metadata(&bench, lvcreate_ms);
}
