//! Times `sdm domain accept` for a LUN with a new WWID and for a clone, and counts the bytes that the worker writes. The LUNs
//! are sparse files. Each disk has a snapshot, and one disk has data.
//!
//! ```sh
//! cargo bench -p sdm -- accept    # SDM_BENCH_VOLUMES, SDM_BENCH_BYTES, SDM_BENCH_ROUNDS
//! ```

use crate::block::fill;
use crate::data::Bench;
use crate::data::Image;
use crate::settings::setting;
use crate::statistics::median;
use crate::usage::tree_written_bytes;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_processes::until;
use std::fs::File;
use std::time::Instant;

const MIB: u64 = 1 << 20;
const LUN_BYTES: u64 = 1 << 40;
const TARGET_SECONDS: u32 = 30;

struct Measurement {
    seconds: f64,
    written_mib: f64,
}

/// Waits until the worker has nothing left to write, and returns the number of the domain's legal volumes.
fn settle(bench: &Bench, domain: &str) -> usize {
    bench.sdm(&format!("gc run --domain {domain}"));
    until("the metadata is written", || {
        let disks = items(&bench.sdm(&format!("disk list --domain {domain}")));
        if let Some(disk) = disks.iter().find(|disk| disk["projection_pending"] == true) {
            return Err(disk.to_string());
        }
        let volumes = disks.iter().flat_map(|disk| disk["volumes"].as_array().expect("a disk has volumes"));
        Ok(volumes.filter(|volume| volume["legal"] == true).count())
    })
}

fn copy_lun(bench: &Bench, lun: &str, name: &str) -> String {
    let copy = bench.path(name);
    sdm_test_processes::run("cp", &["--sparse=always", lun, &copy]);
    File::open(&copy).and_then(|file| file.sync_all()).expect("a durable copy");
    copy
}

/// The bytes include the metadata that the worker writes after the command has returned.
fn measure(bench: &Bench, domain: &str, options: &str, volumes: usize) -> Measurement {
    let worker = bench.cluster.pid("host-1");
    let written_before = tree_written_bytes(worker);
    let begun = Instant::now();
    let accepted = bench.sdm(&format!("domain accept {domain} {options}"));
    let seconds = begun.elapsed().as_secs_f64();
    if accepted["domain"]["state"] == "maintenance" {
        bench.sdm(&format!("domain activate {domain}"));
    }
    assert_eq!(settle(bench, domain), volumes, "the legal volumes of {domain}");
    Measurement { seconds, written_mib: (tree_written_bytes(worker) - written_before) as f64 / MIB as f64 }
}

pub fn run() {
    let bench = Bench { cluster: Cluster::start(&Topology::three_members()) };
    let disks = setting("SDM_BENCH_VOLUMES", 1000_u32) / 2;
    let bytes = setting("SDM_BENCH_BYTES", 1_u64 << 30);
    let mut lun = bench.path("lun");
    File::create(&lun).and_then(|file| file.set_len(LUN_BYTES)).expect("a sparse file");
    bench.sdm(&format!("domain create san --device {lun} --volumes {}", 4 * disks));
    bench.make_disk(Image { bytes, run: 32 * MIB, step: 32 * MIB, mask: 0xFF }, "san", None);
    bench.sdm("snapshot create d first");
    fill(&bench.cluster, 1..disks);
    for number in 1..disks {
        bench.sdm(&format!("snapshot create fill-{number} first"));
    }
    let volumes = settle(&bench, "san");

    let mut failovers = Vec::new();
    let mut clones = Vec::new();
    for round in 0..setting("SDM_BENCH_ROUNDS", 3) {
        bench.sdm("domain maintenance san");
        let replica = copy_lun(&bench, &lun, &format!("replica-{round}"));
        std::fs::remove_file(lun).expect("the former LUN is removed");
        lun = replica;
        failovers.push(measure(&bench, "san", &format!("--device {lun}"), volumes));

        let name = format!("clone-{round}");
        let clone = copy_lun(&bench, &lun, &name);
        clones.push(measure(&bench, &name, &format!("--clone --device {clone}"), volumes));
    }
    println!("{volumes} volumes with {} MiB of data\n", bytes / MIB);
    println!("| accepted LUN | median time | target | most bytes written |\n|---|---|---|---|");
    for (row, rounds) in [("new WWID", failovers), ("clone", clones)] {
        let seconds = median(rounds.iter().map(|round| round.seconds).collect());
        let written_mib = rounds.iter().map(|round| round.written_mib).fold(0.0, f64::max);
        println!("| {row} | {seconds:.1} s | {TARGET_SECONDS} s | {written_mib:.1} MiB |");
    }
}
