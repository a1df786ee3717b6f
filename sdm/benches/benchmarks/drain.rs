//! Compares the drains of a LUN and of a domain with a plain move of the same disk. The LUNs are sparse files.
//!
//! ```sh
//! cargo bench -p sdm -- drain    # SDM_BENCH_BYTES, SDM_BENCH_ROUNDS
//! ```

use crate::data::Bench;
use crate::data::Image;
use crate::settings::setting;
use crate::statistics::median;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use std::fs::File;
use std::time::Instant;

const MIB: u64 = 1 << 20;

/// A first LUN of this size holds little more than the domain's metadata and leases.
const FIRST_LUN_BYTES: u64 = 192 * MIB;

fn create_lun(bench: &Bench, name: &str, bytes: u64) -> String {
    let path = bench.path(name);
    File::create(&path).and_then(|file| file.set_len(bytes)).expect("a sparse file");
    path
}

fn seconds_of(bench: &Bench, lines: &[&str]) -> f64 {
    let begun = Instant::now();
    for line in lines {
        bench.sdm(line);
    }
    begun.elapsed().as_secs_f64()
}

pub fn run() {
    let bench = Bench { cluster: Cluster::start(&Topology::three_members()) };
    let bytes = setting("SDM_BENCH_BYTES", 2_u64 << 30);
    let lun_bytes = bytes + 64 * MIB;
    for domain in ["san", "other"] {
        let first = create_lun(&bench, &format!("{domain}-first"), FIRST_LUN_BYTES);
        let second = create_lun(&bench, &format!("{domain}-0"), lun_bytes);
        bench
            .sdm(&format!("domain create {domain} --device {first} --device {second} --extent-size 8MiB --volumes 16"));
    }
    bench.make_disk(Image { bytes, run: 32 * MIB, step: 32 * MIB, mask: 0xFF }, "san", None);
    std::fs::remove_file(bench.path("image")).expect("the image is removed");
    let mut moves = Vec::new();
    let mut domain_drains = Vec::new();
    let mut lun_drains = Vec::new();
    for round in 0..setting("SDM_BENCH_ROUNDS", 5) {
        // A drain also waits for the deletion of the old copy.
        moves.push(seconds_of(&bench, &["disk move d --to other", "gc run"]));
        domain_drains.push(seconds_of(&bench, &["domain drain other --to san"]));
        let old = bench.path(&format!("san-{round}"));
        let new = create_lun(&bench, &format!("san-{}", round + 1), lun_bytes);
        bench.sdm(&format!("domain extend san --device {new}"));
        lun_drains.push(seconds_of(&bench, &[&format!("domain drain san --device {old}")]));
        std::fs::remove_file(old).expect("the old LUN is removed");
    }
    println!("| operation | time | rate | median ratio to the move's time |\n|---|---|---|---|");
    for (row, times) in [("move and collect", &moves), ("drain a domain", &domain_drains), ("drain a LUN", &lun_drains)]
    {
        let seconds = median(times.clone());
        let ratio = median(times.iter().zip(&moves).map(|(own, moved)| own / moved).collect());
        println!("| {row} | {seconds:.2} s | {:.0} MiB/s | {ratio:.2} |", (bytes / MIB) as f64 / seconds);
    }
}
