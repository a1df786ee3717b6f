//! Compares the data operations with `qemu-img convert` and `nbdcopy`, and prints one table. The two sides alternate,
//! because disk speed drifts within minutes. The cluster uses TLS, as by default. As root, the benchmark drops the caches before each run.
//!
//! ```sh
//! cargo bench -p sdm -- data    # SDM_BENCH_BYTES, SDM_BENCH_ROUNDS; SDM_BENCH_SHAPES=import,move selects rows
//! ```

use crate::settings::setting;
use crate::statistics::median;
use crate::tls_nbd::NBDCOPY;
use crate::tls_nbd::TlsServer;
use crate::usage::memory_mib;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::children_of;
use sdm_test_processes::text;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use std::time::Instant;

pub const MIB: u64 = 1 << 20;

pub fn is_selected(row: &str) -> bool {
    std::env::var("SDM_BENCH_SHAPES").map_or(true, |rows| rows.split(',').any(|part| row.contains(part)))
}

/// Returns the seconds that `work` takes with cold caches.
fn time(work: impl FnOnce()) -> f64 {
    sdm_test_processes::run("sync", &[]);
    // Without root, the caches stay warm for both sides.
    let _ = std::fs::write("/proc/sys/vm/drop_caches", "3");
    let begun = Instant::now();
    work();
    begun.elapsed().as_secs_f64()
}

/// A raw image with `run` bytes of data at every multiple of `step`. Only the bits in `mask` are random.
#[derive(Clone, Copy)]
pub struct Image {
    pub bytes: u64,
    pub run: u64,
    pub step: u64,
    pub mask: u8,
}

impl Image {
    pub fn write(self, path: &Path) {
        let file = File::create(path).expect("an image");
        file.set_len(self.bytes).expect("its size");
        let mut data = vec![0; self.run as usize];
        for at in (0..=self.bytes - self.run).step_by(self.step as usize) {
            blake3::Hasher::new().update(&at.to_le_bytes()).finalize_xof().fill(&mut data);
            if self.mask != u8::MAX {
                for byte in &mut data {
                    *byte &= self.mask;
                }
            }
            file.write_all_at(&data, at).expect("its data");
        }
    }
}

/// A cluster whose operations are timed.
pub struct Bench {
    pub cluster: Cluster,
}

impl Bench {
    pub fn path(&self, name: &str) -> String {
        text(&self.cluster.path(name)).to_owned()
    }

    pub fn sdm(&self, line: &str) -> serde_json::Value {
        self.cluster.sdm().done(&line.split(' ').collect::<Vec<_>>())
    }

    pub fn delete(&self, disk: &str) {
        self.sdm(&format!("disk delete {disk}"));
        self.sdm("gc run");
    }

    /// The most MiB that an I/O process has resident while `work` runs.
    fn peak_memory(&self, work: impl FnOnce()) -> f64 {
        let workers = items(&self.sdm("worker list"));
        let workers: Vec<_> = workers.iter().map(|worker| self.cluster.pid(text_of(worker, "name"))).collect();
        let (running, ended) = std::sync::mpsc::channel::<()>();
        let poller = std::thread::spawn(move || {
            let mut peak = 0.0;
            while ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                let processes = workers.iter().copied().flat_map(children_of);
                peak = processes.map(|pid| memory_mib(pid, "VmHWM")).fold(peak, f64::max);
            }
            peak
        });
        work();
        drop(running);
        poller.join().expect("the peak")
    }

    /// Makes the disk `d`, from the raw file `image` or from its conversion to qcow2 with these options.
    pub fn make_disk(&self, image: Image, domain: &str, qcow2: Option<&[&str]>) {
        let (raw, converted) = (self.path("image"), self.path("image.qcow2"));
        image.write(raw.as_ref());
        if let Some(options) = qcow2 {
            sdm_test_processes::run(
                "qemu-img",
                &[&["convert", "-f", "raw", "-O", "qcow2"], options, &[&raw, &converted]].concat(),
            );
            std::fs::rename(&converted, &raw).expect("renamed");
        }
        let format = if qcow2.is_some() { "qcow2" } else { "raw" };
        self.sdm(&format!("disk import {raw} --name d --domain {domain} --format {format} --no-blake3"));
    }

    /// Prints the row of `line`, which runs on the disk `d`. `undo` runs after each round, and `peer` gets the volume's
    /// format and path, and a file that it may write.
    pub fn compare(&self, row: &str, target: f64, line: &str, undo: impl Fn(), peer: impl Fn(&str, &str, &str)) {
        let output = self.path("peer");
        let theirs = || {
            let volume = self.sdm("disk show d")["volumes"][0].clone();
            File::create(&output).expect("the peer's file");
            let seconds = time(|| {
                peer(text_of(&volume, "format"), text_of(&volume, "path"), &output);
                File::open(&output).and_then(|file| file.sync_all()).expect("a durable copy");
            });
            std::fs::remove_file(&output).expect("the copy");
            seconds
        };
        let ours = || {
            let seconds = time(|| drop(self.sdm(line)));
            undo();
            seconds
        };
        self.alternate(row, target, ours, theirs);
        self.delete("d");
    }

    /// Prints the row of two operations, each of which returns its seconds.
    pub fn alternate(&self, row: &str, target: f64, ours: impl Fn() -> f64, theirs: impl Fn() -> f64) {
        let (mut own, mut peer) = (Vec::new(), Vec::new());
        let mut memory = 0.0_f64;
        for _ in 0..setting("SDM_BENCH_ROUNDS", 7) {
            peer.push(theirs());
            memory = memory.max(self.peak_memory(|| own.push(ours())));
        }
        let ratio = median(own.iter().zip(&peer).map(|(own, peer)| own / peer).collect());
        println!("| {row} | {:.2} s | {:.2} s | {ratio:.2} | {target} | {memory:.0} MiB |", median(own), median(peer));
    }

    /// A row for `disk copy` to the format `to`.
    fn copy(&self, row: &str, target: f64, image: Image, qcow2: Option<&[&str]>, to: &'static str) {
        if is_selected(row) {
            self.make_disk(image, "left", qcow2);
            self.compare(row, target, &format!("disk copy d new --format {to}"), || self.delete("new"), qemu_img(to));
        }
    }

    /// A row for `disk move` to the domain `to`.
    fn move_to(&self, row: &str, target: f64, image: Image, to: &str, peer: impl Fn(&str, &str, &str)) {
        if is_selected(row) {
            self.make_disk(image, "left", None);
            let undo = || {
                for line in ["disk move d --to left", "gc run"] {
                    drop(self.sdm(line));
                }
            };
            self.compare(row, target, &format!("disk move d --to {to}"), undo, peer);
        }
    }

    /// A row for a move to the other worker.
    fn move_between_workers(&self, image: Image) {
        let row = "move between two workers";
        if !is_selected(row) {
            return;
        }
        let (source, output) = (self.path("served"), self.path("peer"));
        image.write(source.as_ref());
        let (address, _) = self.cluster.address_of("host-1").rsplit_once(':').expect("a port");
        let start = |cache: &str| TlsServer::start(&self.cluster.scratch().dir("keys"), address, &source, cache);
        let seconds = |server: &TlsServer, options: &str| {
            let seconds = time(|| server.copy(address, options, &output));
            std::fs::remove_file(&output).expect("the copy");
            seconds
        };
        let caches = ["--cache=none", "--cache=writeback", "--cache=none --aio=native"];
        let cache = fastest(&caches, |cache| seconds(&start(cache), NBDCOPY[0]));
        let server = start(cache);
        let best = fastest(&NBDCOPY, |options| seconds(&server, options));
        let peer = |_: &str, _: &str, output: &str| server.copy(address, best, output);
        self.move_to(&format!("{row}, against `{cache}` and `{best}` with TLS"), 0.8, image, "far", peer);
    }

    /// Clones a disk inside a domain on a loop-mounted XFS.
    fn clone_on_xfs(&self, image: Image) {
        let (device, mount) = (self.path("xfs.img"), self.cluster.scratch().dir("xfs"));
        File::create(&device).and_then(|file| file.set_len(2 * image.bytes + 512 * MIB)).expect("a device");
        let succeeds = |program, arguments: &[&str]| {
            Command::new(program).args(arguments).status().is_ok_and(|status| status.success())
        };
        if !succeeds("mkfs.xfs", &["-q", &device]) || !succeeds("mount", &["-o", "loop", &device, text(&mount)]) {
            return println!("SKIPPED: the clone on XFS needs root, mkfs.xfs (xfsprogs) and loop mounts");
        }
        self.cluster.make_domain_at("xfs", &mount);
        self.make_disk(image, "xfs", None);
        let free = || rustix::fs::statvfs(&mount).map(|found| found.f_bfree * found.f_frsize).expect("statvfs");
        let before = free();
        let clone = |round| time(|| drop(self.sdm(&format!("disk copy d clone{round}"))));
        let rounds: u64 = setting("SDM_BENCH_ROUNDS", 7);
        let (seconds, used) = (median((0..rounds).map(clone).collect()), before.saturating_sub(free()) / rounds);
        println!("| full clone on XFS | {seconds:.2} s, {} KiB used | | | under 1 s | |", used >> 10);
        sdm_test_processes::run("umount", &["--lazy", text(&mount)]);
    }
}

pub fn qemu_img(to: &'static str) -> impl Fn(&str, &str, &str) {
    move |from, source, target| {
        sdm_test_processes::run(
            "qemu-img",
            &["convert", "-f", from, "-O", to, "-W", "-m", "16", "-t", "none", "-T", "none", source, target],
        );
    }
}

/// The setting with which `seconds` is least.
pub fn fastest<'s>(settings: &[&'s str], seconds: impl Fn(&str) -> f64) -> &'s str {
    // The first run also touches the memory for the first time.
    seconds(settings[0]);
    let timed = settings.iter().map(|options| (seconds(options), *options));
    timed.min_by(|one, other| one.0.total_cmp(&other.0)).expect("a setting").1
}

pub fn run() {
    let is_installed = |program| Command::new(program).arg("--version").output().is_ok();
    if !is_installed("qemu-img") {
        return println!("SKIPPED: this benchmark compares with qemu-img (Debian package qemu-utils)");
    }
    let topology =
        Topology::three_members().tls().hosts(&[("host-1", &["left", "right", "xfs"]), ("host-2", &["far"])]);
    let bench = Bench { cluster: Cluster::start(&topology) };
    for domain in ["left", "right", "far"] {
        bench.cluster.make_domain(domain);
    }
    let half = Image { bytes: setting("SDM_BENCH_BYTES", 2 << 30), run: 16 * MIB, step: 32 * MIB, mask: 0xFF };
    let compressible = Image { mask: 0x0F, ..half };
    // The largest file of ext4 is just under 16 TiB.
    let sparse = |bytes: u64| Image { bytes: bytes - MIB, run: MIB, step: bytes / 64, mask: 0xFF };
    println!("| operation | sdm | peer | median ratio | target | memory |\n|---|---|---|---|---|---|");
    bench.copy("copy of 256 GiB with 64 MiB of data", 1.5, sparse(256 << 30), None, "raw");
    bench.copy("copy of 16 TiB with 64 MiB of data", 1.5, sparse(16 << 40), None, "raw");
    bench.copy("zstd qcow2 to raw", 0.6, compressible, Some(&["-W", "-c", "-o", "compression_type=zstd"]), "raw");
    bench.copy("zlib qcow2 to raw", 0.6, compressible, Some(&["-W", "-c"]), "raw");
    bench.copy("plain qcow2 to raw", 0.9, half, Some(&[]), "raw");
    bench.copy("raw to qcow2", 0.9, half, None, "qcow2");
    if is_selected("import") {
        bench.make_disk(half, "left", None);
        let line = format!("disk import {} --name new --domain left --format raw --no-blake3", bench.path("image"));
        bench.compare("import", 0.6, &line, || bench.delete("new"), qemu_img("raw"));
    }
    if is_selected("export") {
        bench.make_disk(half, "left", None);
        let file = bench.path("exported");
        let undo = || std::fs::remove_file(&file).expect("the export");
        bench.compare("export", 0.6, &format!("disk export d {file} --no-blake3"), undo, qemu_img("raw"));
    }
    bench.move_to("move of twice the size", 0.9, Image { bytes: 2 * half.bytes, ..half }, "right", qemu_img("raw"));
    if is_installed("nbdcopy") {
        bench.move_between_workers(half);
    } else {
        println!("SKIPPED: the move between two workers compares with nbdcopy (Debian package libnbd-bin)");
    }
    if is_selected("full clone on XFS") {
        bench.clone_on_xfs(half);
    }
}
