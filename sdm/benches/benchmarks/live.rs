//! Compares operations on a running VM with the same steps done by hand with `virsh`, on one host with three durable
//! members. It needs root, and `chaos-tests/lab/libvirt.sh prepare`.
//!
//! ```sh
//! cargo bench -p sdm -- live     # SDM_BENCH_ROUNDS=5, SDM_BENCH_MIB=2048, SDM_BENCH_SANLOCK=0
//! ```

use crate::settings::setting;
use crate::statistics::median;
use sdm_demo_support::guest;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::rig::pauses_ms;
use sdm_test_processes::send;
use sdm_test_processes::text;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Instant;

/// The guest writes only to the start of its disk, which has no other data.
pub const GUEST_MIB: u64 = 256;

/// Starts are short and noisy, so each round has several.
const STARTS_PER_ROUND: u64 = 5;

/// A guest with an sdm disk, and its twin with a plain file.
struct Bench {
    rig: Rig,
    ours: Vm,
    by_hand: Vm,
    plain_xml: String,
    rounds: u64,
}

pub fn timed(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64() * 1000.0
}

/// Prints the medians of pairs of times in milliseconds.
fn report(what: &str, pairs: Vec<(f64, f64)>) {
    let (ours, theirs): (Vec<f64>, Vec<f64>) = pairs.into_iter().unzip();
    let worst = ours.iter().copied().fold(0.0, f64::max);
    let (ours, theirs) = (median(ours), median(theirs));
    println!(
        "{what:<9} sdm {ours:>6.0} ms (worst {worst:>6.0})   virsh {theirs:>6.0} ms   difference {:>+6.0} ms   ratio {:.2}",
        ours - theirs,
        ours / theirs
    );
}

pub fn confined_vm(rig: &Rig, name: &str, disks: &[&str]) -> Vm {
    rig.vm(name, disks).confined_to(GUEST_MIB << 20)
}

pub fn write_image(path: &Path, data_mib: u64) {
    let (file, mut chunk) = (File::create(path).expect("the image is created"), vec![0; 1 << 20]);
    let mut noise = blake3::Hasher::new().finalize_xof();
    for mib in GUEST_MIB..GUEST_MIB + data_mib {
        noise.fill(&mut chunk);
        file.write_all_at(&chunk, mib << 20).expect("the image is written");
    }
    file.sync_all().expect("the image is synced");
}

impl Bench {
    /// The baseline has no hook at all.
    fn starts(&self) {
        let host = self.rig.host(HOST_1);
        let (hook, xml) = (host.path("/etc/libvirt/hooks/qemu.d/sdm"), self.ours.virsh_xml_file(&self.rig.sdm));
        let start = |vm: &Vm, xml: &str, hook_mode: u32| {
            std::fs::set_permissions(&hook, PermissionsExt::from_mode(hook_mode)).expect("the hook exists");
            let ms = timed(|| drop(host.virsh(&["create", "--paused", xml])));
            host.virsh(&["destroy", vm.name()]);
            ms
        };
        let pair = |_| {
            let by_hand = start(&self.by_hand, &self.plain_xml, 0o644);
            (start(&self.ours, &xml, 0o755), by_hand)
        };
        report("start", (0..self.rounds * STARTS_PER_ROUND).map(pair).collect());
    }

    /// The disk is one raw file, so both sides mirror all of it. By hand too, the guest is paused for the pivot.
    fn moves(&self, mut file: std::path::PathBuf) {
        let host = self.rig.host(HOST_1);
        let events = host.start_program("virsh", &["event", "--event", "lifecycle", "--loop", "--timestamp"]);
        let pair = |round: u64| {
            let to = [DOMAIN_2, DOMAIN_1][round as usize % 2];
            let ours = timed(|| drop(self.rig.sdm.done(&["disk", "move", "root", "--to", to])));
            self.rig.sdm.done(&["gc", "run"]);
            sdm_test_processes::run("sync", &[]);
            let target = file.with_file_name(format!("plain-{round}.raw"));
            let script = format!(
                "blockcopy by-hand vda {} --format raw --wait; suspend by-hand; blockjob by-hand vda --pivot; resume by-hand",
                text(&target)
            );
            let by_hand = timed(|| drop(host.virsh(&[&script])));
            std::fs::remove_file(std::mem::replace(&mut file, target)).expect("the old file is removed");
            sdm_test_processes::run("sync", &[]);
            (ours, by_hand)
        };
        report("move", (0..self.rounds).map(pair).collect());
        send(events.pid(), rustix::process::Signal::INT);
        let events = events.finish().stdout;
        report("pause", pauses_ms(&events, "ours").into_iter().zip(pauses_ms(&events, "by-hand")).collect());
    }

    fn snapshots(&self) {
        let host = self.rig.host(HOST_1);
        let pair = |round: u64| {
            let name = format!("s{round}");
            let ours = timed(|| drop(self.rig.sdm.done(&["snapshot", "create", "root", &name])));
            let by_hand = ["snapshot-create-as", "by-hand", &name, "--disk-only", "--no-metadata", "--atomic"];
            (ours, timed(|| drop(host.virsh(&by_hand))))
        };
        report("snapshot", (0..self.rounds).map(pair).collect());
    }
}

pub fn run() {
    let sanlock = setting("SDM_BENCH_SANLOCK", 0) == 1;
    let Some(rig) = Rig::start(Layout { members: 3, sanlock, ..Layout::fixed_qemu() }) else { return };
    let file = rig.cluster.scratch().dir("plain").join("plain.raw");
    write_image(&file, setting("SDM_BENCH_MIB", 2048));
    rig.sdm.done(&["disk", "import", text(&file), "--name", "root", "--domain", DOMAIN_1, "--format", "raw"]);
    let (ours, by_hand) = (confined_vm(&rig, "ours", &["root"]), confined_vm(&rig, "by-hand", &[]));
    let element = format!(
        "<disk type='file'><driver type='raw' cache='none'/><source file='{}'/><target dev='vda' bus='virtio'/></disk>",
        text(&file)
    );
    let plain_xml = by_hand.write_file("plain.xml", &by_hand.guest.xml_with(&guest::data_disk(0, &element)));
    let bench = Bench { rig, ours, by_hand, plain_xml, rounds: setting("SDM_BENCH_ROUNDS", 5) };
    bench.starts();
    let host = bench.rig.host(HOST_1);
    host.start_vm(&bench.ours);
    host.virsh(&["create", &bench.plain_xml]);
    bench.by_hand.await_writes(3);
    bench.moves(file);
    bench.snapshots();
}
