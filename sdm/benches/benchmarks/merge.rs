//! Times the deletion of a large, stopped disk's only snapshot. The LUN is a file that is too small for a second base.
//!
//! ```sh
//! cargo bench -p sdm -- merge    # SDM_BENCH_BYTES, SDM_BENCH_ROUNDS, SDM_BENCH_LUN (the path of a new file)
//! ```

use crate::data::Bench;
use crate::settings::setting;
use crate::statistics::median;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use std::fs::File;
use std::time::Instant;

/// The most seconds for a base under an empty leaf.
const TARGET_S: f64 = 2.0;

/// Has a guest write the beginning of the disk `d`.
fn write(bench: &Bench, mib: u64) {
    let attachment = &bench.sdm("disk attach d --host host-1")["attachment"];
    let command = format!("write -P 1 0 {mib}M");
    sdm_test_processes::run(
        "qemu-io",
        &["-f", text_of(attachment, "format"), "-c", &command, text_of(attachment, "path")],
    );
    bench.sdm("disk detach d");
}

/// Prints the row of the disk `d`, whose leaf gets this much data in each round.
fn measure(bench: &Bench, base: &str, leaf_mib: u64) {
    let mut seconds = Vec::new();
    for _ in 0..setting("SDM_BENCH_ROUNDS", 5_u32) {
        bench.sdm("snapshot create d before");
        if leaf_mib > 0 {
            write(bench, leaf_mib);
        }
        let begun = Instant::now();
        bench.sdm("snapshot delete d before");
        seconds.push(begun.elapsed().as_secs_f64());
    }
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    let verdict = if slowest <= TARGET_S { "met" } else { "missed" };
    let target = if leaf_mib == 0 { format!("{TARGET_S} s, {verdict}") } else { String::new() };
    println!("| {base} | {leaf_mib} MiB | {:.2} s | {slowest:.2} s | {target} |", median(seconds));
}

pub fn run() {
    if !ready("the benchmark of merges", &[Need::Tool("qemu-img"), Need::Tool("qemu-io")]) {
        return;
    }
    let bytes = setting("SDM_BENCH_BYTES", 64_u64 << 30);
    let bench = Bench { cluster: Cluster::start(&Topology::three_members()) };
    println!("| base of {} GiB | leaf | median | slowest | target |\n|---|---|---|---|---|", bytes >> 30);
    bench.cluster.make_domain("files");
    let image = bench.path("image");
    for (format, options, base) in [
        ("raw", "preallocation=off", "raw file, 1 GiB of data"),
        ("qcow2", "preallocation=metadata", "qcow2 file, full tables, 1 GiB of data"),
    ] {
        sdm_test_processes::run("qemu-img", &["create", "-q", "-f", format, "-o", options, &image, &bytes.to_string()]);
        bench.sdm(&format!("disk import {image} --name d --domain files --format {format} --no-blake3"));
        write(&bench, 1024);
        measure(&bench, base, 0);
        measure(&bench, base, 128);
        bench.delete("d");
    }
    let lun = setting("SDM_BENCH_LUN", bench.path("lun"));
    File::create_new(&lun).and_then(|file| file.set_len(bytes / 2 * 3)).expect("a sparse file");
    bench.sdm(&format!("domain create san --device {lun} --volumes 32"));
    bench.sdm(&format!("disk create d --domain san --size {bytes} --format raw"));
    measure(&bench, "raw, on a LUN", 0);
    std::fs::remove_file(lun).expect("the LUN is removed");
}
