//! Compares replicas of a running VM's disk with `virsh backup-begin`, and their restore with `qemu-img convert`. It needs
//! root, and `chaos-tests/lab/libvirt.sh prepare`.
//!
//! ```sh
//! cargo bench -p sdm -- backup     # SDM_BENCH_ROUNDS=5, SDM_BENCH_MIB=1024, SDM_BENCH_POINTS=30; SDM_BENCH_SHAPES=backups omits the rest
//! ```

use crate::data::is_selected;
use crate::data::qemu_img;
use crate::live::GUEST_MIB;
use crate::live::confined_vm;
use crate::live::timed;
use crate::live::write_image;
use crate::settings::setting;
use crate::statistics::median;
use sdm_demo_support::guest;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Instant;

/// The MiB that change before each timed increment, with the target for its ratio.
const INCREMENTS: [(u64, f64); 2] = [(64, 1.3), (1024, 1.0)];
/// What changes between two of the points that are restored.
const POINT_MIB: u64 = 8;

const BACKEND: &str = "/machine/peripheral/virtio-disk0/virtio-backend";

/// An idle guest with an sdm disk, and its twin with a plain file. Both are qcow2.
struct Bench {
    rig: Rig,
    ours: Vm,
    by_hand: Vm,
    directory: PathBuf,
    data_mib: u64,
    rounds: u64,
}

/// Returns the milliseconds that `work` takes when nothing else waits to be written.
fn timed_after_sync(work: impl FnOnce()) -> f64 {
    sdm_test_processes::run("sync", &[]);
    timed(work)
}

/// Both sides are polled alike.
fn pause_between_polls(begun: Instant) {
    std::thread::sleep(begun.elapsed() / 50);
}

fn sync_file(path: &Path) {
    File::open(path).and_then(|file| file.sync_all()).expect("the file is synced");
}

/// Prints the row of pairs of measurements.
fn report(row: &str, unit: &str, target: f64, pairs: &[(f64, f64)]) {
    let ratio = median(pairs.iter().map(|(ours, peer)| ours / peer).collect());
    let (ours, peer) = pairs.iter().copied().unzip();
    println!("| {row} | {:.0} {unit} | {:.0} {unit} | {ratio:.2} | {target} |", median(ours), median(peer));
}

impl Bench {
    fn sdm(&self, line: &str) -> Value {
        self.rig.sdm.done(&split_arguments(line))
    }

    /// Overwrites up to 64 extents that are spread evenly over the data. Each generation has other ones, if there is room.
    fn change(&self, vm: &Vm, mib: u64, generation: u64) {
        let extents = mib.min(64);
        let (step, length) = (self.data_mib / extents, mib / extents);
        let first = GUEST_MIB + generation % (step - length + 1);
        let qemu_io =
            |command: String| format!("qemu-monitor-command --hmp {} 'qemu-io -d {BACKEND} \"{command}\"'", vm.name());
        let write = |number| format!("write -q -P {} {}M {length}M", 1 + generation % 255, first + number * step);
        let script: Vec<_> = (0..extents).map(write).chain(["flush".to_owned()]).map(qemu_io).collect();
        assert_eq!(self.rig.host(HOST_1).virsh(&[&script.join("; ")]).trim(), "");
    }

    /// Returns the milliseconds until a sync's point is durable, those until its cleanup has ended too, and the point.
    fn sync(&self, replica: &str) -> (f64, f64, Value) {
        sdm_test_processes::run("sync", &[]);
        let (begun, mut durable) = (Instant::now(), None);
        let id = self.sdm(&format!("replica sync {replica} --no-wait"))["transaction"]["id"].take();
        loop {
            let (shown, ms) = (self.sdm(&format!("replica show {replica}")), begun.elapsed().as_secs_f64() * 1e3);
            let point =
                shown["points"].as_array().and_then(|points| points.last()).filter(|point| point["sync_id"] == id);
            durable = durable.or(point.map(|point| (ms, point.clone())));
            if shown["task"].is_null() {
                assert!(shown["last_task"]["cleanup_error"].is_null(), "{shown}");
                return durable.map(|(durable_ms, point)| (durable_ms, ms, point)).expect("the sync has added a point");
            }
            pause_between_polls(begun);
        }
    }

    /// Returns the milliseconds of a backup by libvirt, which creates `checkpoint`.
    fn backup_by_hand(&self, checkpoint: &str, since: Option<&str>) -> f64 {
        let (host, target) = (self.rig.host(HOST_1), self.directory.join(checkpoint));
        let since = since.map(|name| format!("<incremental>{name}</incremental>")).unwrap_or_default();
        let disk =
            format!("<disk name='vda' type='file'><driver type='qcow2'/><target file='{}'/></disk>", text(&target));
        let backup = format!("<domainbackup mode='push'>{since}<disks>{disk}</disks></domainbackup>");
        let bitmap = "<disks><disk name='vda' checkpoint='bitmap'/></disks>";
        let checkpoint = format!("<domaincheckpoint><name>{checkpoint}</name>{bitmap}</domaincheckpoint>");
        let backup = self.by_hand.write_file("backup.xml", &backup);
        let checkpoint = self.by_hand.write_file("checkpoint.xml", &checkpoint);
        let ms = timed_after_sync(|| {
            host.virsh(&["backup-begin", "by-hand", &backup, &checkpoint]);
            let begun = Instant::now();
            while !host.virsh(&["domjobinfo", "by-hand"]).contains("None") {
                pause_between_polls(begun);
            }
            sync_file(&target);
        });
        let job = host.virsh(&["domjobinfo", "by-hand", "--completed"]);
        assert!(job.contains("Completed"), "{job}");
        std::fs::remove_file(target).expect("the backup is removed");
        ms
    }

    fn backups(&self) {
        let (mut full, mut whole) = (Vec::new(), INCREMENTS.map(|_| Vec::new()));
        let (mut durable, mut stored) = (whole.clone(), whole.clone());
        for round in 0..self.rounds {
            let replica = format!("replica-{round}");
            let mut checkpoints = vec![format!("full-{round}")];
            self.sdm(&format!("replica create {replica} --disks root --to {DOMAIN_2}"));
            full.push((self.sync(&replica).1, self.backup_by_hand(&checkpoints[0], None)));
            for (index, (mib, _)) in INCREMENTS.into_iter().enumerate() {
                for vm in [&self.ours, &self.by_hand] {
                    self.change(vm, mib, 2 * round + index as u64);
                }
                let (durable_ms, ms, point) = self.sync(&replica);
                assert_eq!(point["method"], "increment", "{point}");
                checkpoints.push(format!("increment-{round}-{mib}"));
                let peer_ms = self.backup_by_hand(&checkpoints[index + 1], Some(&checkpoints[index]));
                durable[index].push((durable_ms, peer_ms));
                whole[index].push((ms, peer_ms));
                let stored_kib = point["allocated_bytes"].as_f64().expect("the point has a size") / 1024.0;
                assert!(stored_kib >= (mib << 10) as f64, "a write has failed: {point}");
                stored[index].push((stored_kib, (mib << 10) as f64));
            }
            self.sdm(&format!("replica delete {replica}"));
            self.sdm("gc run");
            for checkpoint in checkpoints {
                self.rig.host(HOST_1).virsh(&["checkpoint-delete", "by-hand", &checkpoint]);
            }
        }
        report(&format!("full backup of {} MiB, against virsh", self.data_mib), "ms", 0.8, &full);
        for (index, (mib, target)) in INCREMENTS.into_iter().enumerate() {
            report(&format!("increment of {mib} MiB, against virsh"), "ms", target, &whole[index]);
            report("the same until the point is durable", "ms", target, &durable[index]);
            report("stored by that increment, against changed", "KiB", 1.05, &stored[index]);
        }
    }

    /// The guest trims all of its data but the first MiB.
    fn trim(&self) {
        let source_kib = || {
            self.sdm("gc run");
            let disk = self.sdm("disk show root");
            let files = disk["volumes"].as_array().expect("a list").iter().map(|volume| text_of(volume, "path"));
            files.map(|path| std::fs::metadata(path).expect("a volume").blocks() / 2).sum::<u64>()
        };
        self.sdm(&format!("replica create trim --disks root --to {DOMAIN_2}"));
        self.sync("trim");
        let before_kib = source_kib();
        let line = format!("qemu-io -d {BACKEND} \"discard {}M {}M\"", GUEST_MIB + 1, self.data_mib - 1);
        self.rig.host(HOST_1).virsh(&["qemu-monitor-command", "--hmp", "ours", &line]);
        let (_, ms, _) = self.sync("trim");
        println!(
            "| source after a trim and a sync of {ms:.0} ms, against before | {} KiB | {before_kib} KiB | | no growth |",
            source_kib()
        );
    }

    fn restores(&self, points: u64) {
        self.sdm(&format!("replica create points --disks root --to {DOMAIN_2} --keep {points}"));
        for point in 0..points {
            self.change(&self.ours, POINT_MIB, self.rounds + point);
            self.sdm("replica sync points");
        }
        let replica = self.sdm("replica show points");
        assert_eq!(replica["points"].as_array().map(Vec::len), Some(points as usize), "{replica}");
        let disk = self.sdm(&format!("disk show {}", text_of(&replica["disks"][0], "disk_id")));
        let top = disk["volumes"].as_array().and_then(|volumes| volumes.last()).expect("the replica has volumes");
        let target = self.directory.join("restored");
        let pair = |round| {
            self.sdm("gc run");
            let ours = timed_after_sync(|| {
                drop(self.sdm(&format!("replica restore points --to {DOMAIN_1} --suffix -{round}")))
            });
            let peer = timed_after_sync(|| {
                qemu_img("qcow2")("qcow2", text_of(top, "path"), text(&target));
                sync_file(&target);
            });
            sdm_test_processes::run(
                "qemu-img",
                &[
                    "compare",
                    text(&target),
                    text_of(&self.sdm(&format!("disk show root-{round}"))["volumes"][0], "path"),
                ],
            );
            std::fs::remove_file(&target).expect("the copy is removed");
            self.sdm(&format!("disk delete root-{round}"));
            (ours, peer)
        };
        report(
            &format!("restore of {points} points, against qemu-img"),
            "ms",
            0.9,
            &(0..self.rounds).map(pair).collect::<Vec<_>>(),
        );
    }

    /// Compares the idle syncs of a running VM's large disk with those of an empty one of 1 GiB.
    fn hard_idle_syncs(&self) {
        for (disk, size) in [("small", "1GiB"), ("shared", "16TiB"), ("grown", "1GiB")] {
            self.sdm(&format!("disk create {disk} --domain {DOMAIN_1} --size {size} --format qcow2"));
            self.sdm(&format!("vm attach ours {disk}"));
        }
        for (replica, disk) in [("small", "small"), ("near", "shared"), ("far", "shared"), ("grown", "grown")] {
            self.sdm(&format!("replica create {replica} --disks {disk} --to {DOMAIN_2}"));
            self.sync(replica);
        }
        let (mut shared, mut grown) = (Vec::new(), Vec::new());
        for round in 1..=self.rounds {
            for replica in ["near", "far"] {
                shared.push((self.sync(replica).1, self.sync("small").1));
            }
            self.sdm(&format!("disk resize grown {}GiB", (16 << 10) * round / self.rounds));
            grown.push((self.sync("grown").1, self.sync("small").1));
        }
        report("idle sync of 16 TiB with two replicas, against 1 GiB with one", "ms", 2.0, &shared);
        report("idle sync after a resize, up to 16 TiB, against 1 GiB", "ms", 2.0, &grown);
    }

    fn idle_syncs(&self) {
        self.sdm(&format!("disk create large --domain {DOMAIN_1} --size 16TiB --format qcow2"));
        self.sdm(&format!("replica create large --disks large --to {DOMAIN_2}"));
        let measure = |state, rounds| {
            let (durable, whole) =
                (0..rounds).map(|_| self.sync("large")).map(|(durable, whole, _)| (durable, whole)).unzip();
            let [durable, whole] = [durable, whole].map(median);
            println!("| idle 16 TiB disk, {state} | {durable:.0} ms, with the cleanup {whole:.0} ms | | | 2000 ms |");
        };
        self.sync("large");
        measure("stopped", self.rounds);
        // A new replica has one anchor, as it has after each sync under a VM.
        self.sdm("replica delete large");
        self.sdm(&format!("replica create large --disks large --to {DOMAIN_2}"));
        self.sync("large");
        let (host, vm) = (self.rig.host(HOST_1), self.rig.vm("large", &["large"]));
        host.start_vm(&vm);
        host.make_idle(&vm);
        measure("running", self.rounds);
    }
}

pub fn run() {
    let Some(rig) = Rig::start(Layout { members: 3, ..Layout::fixed_qemu() }) else { return };
    let (directory, data_mib) = (rig.cluster.scratch().dir("plain"), setting("SDM_BENCH_MIB", 1024));
    assert!(INCREMENTS.iter().all(|(mib, _)| *mib <= data_mib), "SDM_BENCH_MIB is less than an increment");
    let (raw, file) = (directory.join("plain.raw"), directory.join("plain.qcow2"));
    write_image(&raw, data_mib);
    qemu_img("qcow2")("raw", text(&raw), text(&file));
    std::fs::remove_file(raw).expect("the raw image is removed");
    rig.sdm.done(&["disk", "import", text(&file), "--name", "root", "--domain", DOMAIN_1, "--format", "qcow2"]);
    let (host, ours, by_hand) =
        (rig.host(HOST_1), confined_vm(&rig, "ours", &["root"]), confined_vm(&rig, "by-hand", &[]));
    let element = format!(
        "<disk type='file'><driver type='qcow2' cache='none'/><source file='{}'/><target dev='vda' bus='virtio'/></disk>",
        text(&file)
    );
    host.start_vm(&ours);
    host.virsh(&["create", &by_hand.write_file("plain.xml", &by_hand.guest.xml_with(&guest::data_disk(0, &element)))]);
    by_hand.await_writes(3);
    for vm in [&ours, &by_hand] {
        host.make_idle(vm);
    }
    let bench = Bench { rig, ours, by_hand, directory, data_mib, rounds: setting("SDM_BENCH_ROUNDS", 5) };
    println!("| operation | sdm | peer | median ratio | target |\n|---|---|---|---|---|");
    bench.backups();
    if !is_selected("restores and idle syncs") {
        return;
    }
    bench.restores(setting("SDM_BENCH_POINTS", 30));
    bench.trim();
    bench.hard_idle_syncs();
    bench.idle_syncs();
}
