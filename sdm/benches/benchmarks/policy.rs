//! Backs up many stopped VMs with `sdm vm backup --all`, and copies the same images with `qemu-img convert`.
//!
//! ```sh
//! cargo bench -p sdm -- policy    # SDM_BENCH_VMS=300, SDM_BENCH_BYTES of data in each
//! ```

use crate::busy::done;
use crate::busy::in_parallel;
use crate::data::Image;
use crate::data::MIB;
use crate::settings::setting;
use crate::statistics::median;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use std::time::Duration;
use std::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn define_vms(cluster: &Cluster, count: usize) {
    let (sdm, image) = (&cluster.sdm(), cluster.path("image"));
    let bytes = setting("SDM_BENCH_BYTES", 16 * MIB);
    Image { bytes: 4 * bytes, run: MIB, step: 4 * MIB, mask: 0xFF }.write(&image);
    in_parallel(0..count, |number| {
        done(sdm, &format!("disk import {} --name disk-{number} --domain source --format raw", text(&image)));
        let disk = format!("<disk><source sdm='disk-{number}'/><target dev='vda'/></disk>");
        let parts = format!("<name>vm-{number}</name><memory>65536</memory><os><type>hvm</type></os>");
        let file = cluster.path(&format!("{number}.xml"));
        std::fs::write(&file, format!("<domain type='qemu'>{parts}<devices>{disk}</devices></domain>"))
            .expect("the definition is written");
        done(sdm, &format!("vm define {}", text(&file)));
    });
}

/// Returns the seconds that a point of each VM takes, and prints how the cluster answers meanwhile.
fn back_up(sdm: &Sdm, row: &str, count: usize) -> f64 {
    let mut status_ms = Vec::new();
    let mut most_running = 0;
    let begun = Instant::now();
    let seconds = std::thread::scope(|scope| {
        let backup = scope.spawn(|| {
            assert_eq!(done(sdm, "vm backup --all")["vms"].as_array().map(Vec::len), Some(count));
            begun.elapsed().as_secs_f64()
        });
        while !backup.is_finished() {
            let asked = Instant::now();
            _ = sdm.run(&["status"]);
            status_ms.push(asked.elapsed().as_secs_f64() * 1e3);
            let jobs = items(&done(sdm, "job list"));
            most_running = most_running.max(jobs.iter().filter(|job| text_of(job, "state") == "running").count());
            std::thread::sleep(POLL_INTERVAL);
        }
        backup.join().expect("the backups")
    });
    println!("{row}: {seconds:.1} s; at most {most_running} jobs ran; `sdm status` took {:.0} ms", median(status_ms));
    seconds
}

/// Returns the seconds that qemu-img takes to copy as many images, until they are durable.
fn convert(cluster: &Cluster, count: usize) -> f64 {
    let (image, copies) = (cluster.path("image"), cluster.scratch().dir("copies"));
    let begun = Instant::now();
    in_parallel(0..count, |number| {
        let copy = copies.join(number.to_string());
        sdm_test_processes::run("qemu-img", &["convert", "-t", "none", "-O", "qcow2", text(&image), text(&copy)]);
    });
    begun.elapsed().as_secs_f64()
}

pub fn run() {
    let cluster = Cluster::start(&Topology::three_members());
    let (sdm, count) = (&cluster.sdm(), setting("SDM_BENCH_VMS", 300));
    for domain in ["source", "target"] {
        cluster.make_domain(domain);
    }
    define_vms(&cluster, count);

    let begun = Instant::now();
    done(sdm, "vm backup --all --to target --every 365d");
    while items(&done(sdm, "replica list")).len() < count {
        std::thread::sleep(POLL_INTERVAL);
    }
    println!("each of {count} VMs has a replica after {:.1} s", begun.elapsed().as_secs_f64());

    let own = back_up(sdm, "first points", count);
    back_up(sdm, "points without changes", count);
    let peer = convert(&cluster, count);
    println!("qemu-img convert: {peer:.1} s; ratio of the first points: {:.2}", own / peer);
}
