//! Compares the data operations with QEMU's tools and `nbdcopy` on storage that delays each call, and on a long link.
//! The cluster uses TLS. The storage is in memory, so that only its delay and the CPU time count. It needs root.
//!
//! Each row first tries several settings of its peer, and then uses the fastest.
//!
//! ```sh
//! cargo bench -p sdm -- latency    # SDM_BENCH_BYTES, SDM_BENCH_ROUNDS; SDM_BENCH_SHAPES=nbd,link selects rows
//! ```

use crate::data::Bench;
use crate::data::Image;
use crate::data::MIB;
use crate::data::fastest;
use crate::data::is_selected;
use crate::long_link;
use crate::long_link::FAR;
use crate::long_link::NEAR;
use crate::settings::setting;
use crate::statistics::median;
use crate::tls_nbd::NBDCOPY;
use crate::tls_nbd::TlsServer;
use sdm_proto::tls::LIFETIME_DEFAULT;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::PORT;
use sdm_test_processes::Scratch;
use sdm_test_processes::SlowStore;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use std::path::Path;
use std::sync::mpsc;
use std::sync::mpsc::TryRecvError;
use std::time::Duration;
use std::time::Instant;

const ROUND_TRIP: Duration = Duration::from_millis(20);
const CONVERT: [&str; 3] =
    ["-W -m 16 -t none -T none", "-W -m 16 -t writeback -T writeback", "-W -m 8 -t none -T none"];

/// Runs a command line whose words contain no spaces.
fn tool(line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    sdm_test_processes::run(words[0], &words[1..]);
}

fn seconds(work: impl FnOnce()) -> f64 {
    let begun = Instant::now();
    work();
    begun.elapsed().as_secs_f64()
}

struct Site {
    // The cluster ends before its storage.
    bench: Bench,
    store: SlowStore,
    memory: Scratch,
    image: Image,
}

impl Site {
    /// The worker `host-1` has two domains on the slow store. `host-2` is behind the long link, and has the domain
    /// `far`. That domain and `near` are plain memory.
    fn start() -> Self {
        long_link::enter_namespace(ROUND_TRIP);
        let memory = Scratch::create_in(Path::new("/dev/shm"), "latency").expect("a directory in memory");
        let mut cluster = Cluster::start(&Topology::three_members().tls().hosts(&[]));
        let store = SlowStore::mount(&memory.dir("store"), &cluster.path("store"));
        let (near, far) = (memory.dir("near"), memory.dir("far"));
        cluster.add_worker("host-1", &["store", text(&near)]);
        cluster.identity_with(Role::Worker, "host-2", &[FAR.to_owned()], LIFETIME_DEFAULT);
        cluster.add_worker("host-2", &[text(&far)]);
        let loopback = cluster.address_of("host-2").to_owned();
        let listen = cluster.arguments_mut("host-2").iter_mut().find(|argument| **argument == loopback);
        *listen.expect("--listen") = format!("{NEAR}:{PORT}");
        cluster.add_options("host-2", &["--advertise", &format!("{FAR}:{PORT}")]);
        for worker in ["host-1", "host-2"] {
            cluster.start_node(worker);
            cluster.await_worker(worker);
        }
        for domain in ["left", "right"] {
            std::fs::create_dir(store.path().join(domain)).expect("a directory");
            cluster.make_domain_at(domain, &store.path().join(domain));
        }
        cluster.make_domain_at("near", &near);
        cluster.make_domain_at("far", &far);
        let image = Image { bytes: setting("SDM_BENCH_BYTES", 2 << 30), run: 16 * MIB, step: 32 * MIB, mask: 0xFF };
        Self { bench: Bench { cluster }, store, memory, image }
    }

    fn sdm(&self, line: &str) {
        self.bench.sdm(line);
    }

    fn on_store(&self, name: &str) -> String {
        text(&self.store.path().join(name)).to_owned()
    }

    fn in_memory(&self, name: &str) -> String {
        text(&self.memory.join(name)).to_owned()
    }

    fn leaf(&self, disk: &str) -> String {
        let shown = self.bench.sdm(&format!("disk show {disk}"));
        text_of(shown["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a leaf"), "path").to_owned()
    }

    /// Has a guest write to the disk `d`.
    fn as_guest(&self, write: impl FnOnce(&str)) {
        self.sdm("disk attach d --host host-1");
        write(&self.leaf("d"));
        self.sdm("disk detach d");
    }

    /// The seconds of `work` while each call of the store takes this many milliseconds.
    fn delayed(&self, milliseconds: u64, work: impl FnOnce()) -> f64 {
        let delay = Duration::from_millis(milliseconds);
        seconds(|| _ = self.store.count(delay, delay, work))
    }

    /// Prints a row with the fastest of the peer's settings.
    fn compare(&self, row: &str, target: f64, settings: &[&str], ours: impl Fn() -> f64, theirs: impl Fn(&str) -> f64) {
        let best = fastest(settings, &theirs);
        self.bench.alternate(&format!("{row}, against `{best}`"), target, ours, || theirs(best));
    }

    /// A row for a command on the disk `d`, against a conversion of that disk to `output`.
    fn compare_with_convert(&self, row: &str, line: &str, undo: impl Fn(), format: &str, output: &str) {
        if !is_selected(row) {
            return;
        }
        let ours = || {
            let seconds = self.delayed(5, || self.sdm(line));
            undo();
            seconds
        };
        self.compare(row, 0.8, &CONVERT, ours, |options| {
            let line = format!("qemu-img convert {options} -f raw -O {format} {} {output}", self.leaf("d"));
            let seconds = self.delayed(5, || tool(&line));
            std::fs::remove_file(output).expect("the copy");
            seconds
        });
    }

    fn copies(&self) {
        self.bench.make_disk(self.image, "left", None);
        let peer = self.on_store("peer");
        let delete = || self.bench.delete("new");
        self.compare_with_convert("copy at 5 ms", "disk copy d new", delete, "raw", &peer);
        self.compare_with_convert("copy to qcow2 at 5 ms", "disk copy d new --format qcow2", delete, "qcow2", &peer);
        let move_back = || {
            self.sdm("disk move d --to left");
            self.sdm("gc run");
        };
        self.compare_with_convert("move at 5 ms", "disk move d --to right", move_back, "raw", &peer);
        let file = self.in_memory("exported");
        let remove = || std::fs::remove_file(&file).expect("the export");
        self.compare_with_convert("export at 5 ms", &format!("disk export d {file} --no-blake3"), remove, "raw", &file);
        if is_selected("nbd") {
            self.nbd();
        }
        if is_selected("guest") {
            self.guest_beside_move(move_back);
        }
        self.bench.delete("d");
    }

    /// Compares the reads of a guest beside a move with those beside a conversion.
    fn guest_beside_move(&self, move_back: impl Fn()) {
        let (disk, output) = (self.on_store("guest"), self.on_store("peer"));
        tool(&format!("qemu-img create -q -f raw {disk} 1M"));
        let ours = || {
            let seconds = self.guest_reads(&disk, || self.sdm("disk move d --to right"));
            move_back();
            seconds
        };
        let theirs = || {
            let line = format!("qemu-img convert {} -f raw -O raw {} {output}", CONVERT[0], self.leaf("d"));
            let seconds = self.guest_reads(&disk, || tool(&line));
            std::fs::remove_file(&output).expect("the copy");
            seconds
        };
        self.bench.alternate("1,000 reads of a guest at 2 ms, beside a move", 1.0, ours, theirs);
    }

    /// The mean seconds of 1,000 reads of 4 KiB, one after another, while `job` runs.
    fn guest_reads(&self, disk: &str, job: impl FnOnce()) -> f64 {
        let (running, ended) = mpsc::channel::<()>();
        let read = move || {
            let mut batches = Vec::new();
            while ended.try_recv() == Err(TryRecvError::Empty) {
                let printed =
                    sdm_test_processes::run("qemu-img", &["bench", "-f", "raw", "-d", "1", "-c", "100", disk]);
                let seconds = printed.split_whitespace().rev().nth(1).and_then(|word| word.parse::<f64>().ok());
                batches.push(seconds.expect("the time of the run"));
            }
            10.0 * batches.iter().sum::<f64>() / batches.len() as f64
        };
        let mut seconds = 0.0;
        self.delayed(2, || {
            std::thread::scope(|scope| {
                let guest = scope.spawn(read);
                job();
                drop(running);
                seconds = guest.join().expect("the guest's reads");
            });
        });
        seconds
    }

    fn nbd(&self) {
        let server = self.bench.cluster.sdm().command(&["disk", "nbd", "d"]);
        let words = std::iter::once(server.get_program()).chain(server.get_args());
        let server = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
        let copy = |server: &str| self.delayed(2, || tool(&format!("nbdcopy -- [ {server} ] null:")));
        let settings = ["--cache=none", "--cache=writeback", "--cache=none --aio=native"];
        let theirs = |options: &str| copy(&format!("qemu-nbd -r -e 8 {options} -f raw {}", self.leaf("d")));
        self.compare("`disk nbd` at 2 ms", 1.0, &settings, || copy(&server), theirs);
    }

    /// The leaf has `leaf_bytes` of data, as clusters that are `step` apart and wrap around. The base is full.
    fn snapshot_deletion(&self, row: &str, target: f64, leaf_bytes: u64, step: u64) {
        if !is_selected(row) {
            return;
        }
        // A smaller base would be copied.
        let bytes = self.image.bytes.max(leaf_bytes * 17 / 4);
        let fill = |path: &str, bytes: u64| {
            tool(&format!("qemu-img bench -q -w -c {} -s 1M --pattern 1 {path}", bytes / MIB));
        };
        let change = |path: &str| {
            tool(&format!("qemu-img bench -q -w -d 1 -c {} -s 64k -S {step} --pattern 2 {path}", leaf_bytes >> 16));
        };
        let (base, leaf) = (self.on_store("base"), self.on_store("leaf"));
        tool(&format!("qemu-img create -q -f qcow2 {base} {bytes}"));
        // To save memory, the peer's base lacks the data that its leaf never reaches.
        fill(&base, bytes.min(step * (leaf_bytes >> 16)));
        self.sdm(&format!("disk create d --domain left --size {bytes} --format qcow2"));
        self.as_guest(|path| fill(path, bytes));
        let ours = || {
            self.sdm("snapshot create d before");
            self.as_guest(change);
            let seconds = self.delayed(2, || self.sdm("snapshot delete d before"));
            self.sdm("gc run");
            seconds
        };
        self.compare(row, target, &["-t none", "-t writeback"], ours, |options| {
            tool(&format!("qemu-img create -q -f qcow2 -b {base} -F qcow2 {leaf}"));
            change(&leaf);
            let seconds = self.delayed(2, || tool(&format!("qemu-img commit -q -d {options} {leaf}")));
            std::fs::remove_file(&leaf).expect("the leaf");
            seconds
        });
        std::fs::remove_file(&base).expect("the base");
        self.bench.delete("d");
    }

    fn link(&self) {
        self.bench.make_disk(self.image, "far", None);
        let source = self.in_memory("source");
        self.image.write(source.as_ref());
        let server = TlsServer::start(&self.memory.dir("keys"), NEAR, &source, "--cache=writeback");
        let ours = || {
            let seconds = seconds(|| self.sdm("disk copy d new --to near"));
            self.bench.delete("new");
            seconds
        };
        let output = self.in_memory("peer");
        self.compare("copy between workers on a link of 20 ms", 0.9, &NBDCOPY, ours, |options| {
            let seconds = seconds(|| server.copy(FAR, options, &output));
            std::fs::remove_file(&output).expect("the copy");
            seconds
        });
        self.bench.delete("d");
    }

    /// The seconds of a snapshot, a resize and an idle sync of a disk of 1,000 GiB with this many tables.
    fn small_operations(&self, tables: u64) -> [f64; 3] {
        let rounds: u64 = setting("SDM_BENCH_ROUNDS", 7);
        let timed = |line: &str| self.delayed(5, || self.sdm(line));
        self.sdm("disk create d --domain left --size 1000GiB --format qcow2");
        if tables > 0 {
            self.as_guest(|path| tool(&format!("qemu-img bench -q -w -c {tables} -s 64k -S 512M --pattern 1 {path}")));
        }
        let snapshot = |_| {
            let seconds = timed("snapshot create d before");
            self.sdm("gc run");
            self.sdm("snapshot delete d before");
            self.sdm("gc run");
            seconds
        };
        let snapshot = median((0..rounds).map(snapshot).collect());
        let resize = |round| timed(&format!("disk resize d {}GiB", 1001 + round));
        let resize = median((0..rounds).map(resize).collect());
        self.sdm("replica create r --disks d --to right");
        self.sdm("replica sync r");
        let sync = median((0..rounds).map(|_| timed("replica sync r")).collect());
        self.sdm("replica delete r --yes");
        self.bench.delete("d");
        [snapshot, resize, sync]
    }

    fn tables(&self) {
        println!("\n| at 5 ms | 2,000 tables | empty |\n|---|---|---|");
        let (full, empty) = (self.small_operations(2000), self.small_operations(0));
        for (row, (full, empty)) in ["snapshot", "resize", "idle sync"].iter().zip(full.into_iter().zip(empty)) {
            println!("| {row} | {full:.2} s | {empty:.2} s |");
        }
    }

    /// Counts the bytes that are read of an image of 2 GiB with preallocated metadata and 8 MiB of data.
    fn bytes_read(&self) {
        println!("\n| bytes read | sdm | peer | ratio | target |\n|---|---|---|---|---|");
        let mib =
            |work: &dyn Fn()| self.store.count(Duration::ZERO, Duration::ZERO, work).read_bytes as f64 / MIB as f64;
        let (image, output) = (self.in_memory("preallocated"), self.in_memory("converted"));
        tool(&format!("qemu-img create -q -f qcow2 -o preallocation=metadata {image} 2G"));
        tool(&format!("qemu-img bench -q -w -c 8 -s 1M -o 1G --pattern 7 {image}"));
        self.sdm(&format!("disk import {image} --name d --domain left --format qcow2 --no-blake3"));
        let peer = mib(&|| tool(&format!("qemu-img convert -O raw {} {output}", self.leaf("d"))));
        let row = |row: &str, line: &str| {
            let own = mib(&|| self.sdm(line));
            println!("| {row} | {own:.1} MiB | {peer:.1} MiB | {:.2} | 1.2 |", own / peer);
        };
        row("copy to raw", "disk copy d new --format raw");
        row("export as raw", &format!("disk export d {output} --format raw --overwrite --yes --no-blake3"));
        // A sync leaves a snapshot, so it gets a disk of its own.
        self.sdm(&format!("disk import {image} --name e --domain left --format qcow2 --no-blake3"));
        self.sdm("replica create r --disks e --to near");
        row("first backup", "replica sync r");
        self.sdm("replica delete r --yes");
        self.bench.delete("e");
        self.sdm("snapshot create d before");
        self.as_guest(|path| tool(&format!("qemu-img bench -q -w -c 1 -s 64k --pattern 7 {path}")));
        row("snapshot deletion", "snapshot delete d before");
        self.bench.delete("new");
        self.bench.delete("d");
    }
}

pub fn run() {
    let tools = ["qemu-img", "qemu-nbd", "nbdcopy", "ip"].map(Need::Tool);
    let rights = [Need::Root, Need::Device("/dev/fuse"), Need::Device("/dev/net/tun")];
    if !ready("the benchmark of latency", &[&tools[..], &rights].concat()) {
        return;
    }
    let site = Site::start();
    println!("| operation | sdm | peer | median ratio | target | memory |\n|---|---|---|---|---|---|");
    site.copies();
    site.snapshot_deletion("snapshot deletion at 2 ms, 256 MiB", 1.5, 256 * MIB, 64 << 10);
    site.snapshot_deletion("snapshot deletion at 2 ms, scattered", 1.5, 256 * MIB, 1237 << 16);
    site.snapshot_deletion("snapshot deletion at 2 ms, 2 GiB", 1.0, 2048 * MIB, 64 << 10);
    if is_selected("link") {
        site.link();
    }
    if is_selected("tables") {
        site.tables();
    }
    if is_selected("bytes read") {
        site.bytes_read();
    }
}
