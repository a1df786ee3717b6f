//! Counts the pauses of a Linux guest that fills thin disks at full speed, also while the leader or another host dies.
//! It needs root, 17 GiB of space, and `libvirt.sh prepare` and `linux-guest.sh build` of `chaos-tests/lab`.
//!
//! ```sh
//! cargo bench -p sdm -- thin  # SDM_BENCH_MIB=8192, SDM_BENCH_CASES=1,32,leader,host, SDM_BENCH_EXTENT_MIB=128 (16 for several disks)
//! ```

use crate::settings::list;
use crate::settings::setting;
use crate::statistics::quantile;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::LoopDevice;
use sdm_test_processes::Need;
use sdm_test_processes::linux_guest_dir;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::within;
use std::time::Duration;
use std::time::Instant;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/lab/linux-guest.sh");
const LUN_BYTES: u64 = 256 << 30;
const TIMEOUT: Duration = Duration::from_secs(600);
const HEADROOM_EXTENTS: u64 = 8;
/// A volume starts with its headroom, so a guest that writes little more than that could never pause.
const FILLED_EXTENTS_MIN: u64 = 4 * HEADROOM_EXTENTS;

fn done(rig: &Rig, line: &str) {
    rig.cluster.sdm().done(&split_arguments(line));
}

/// Creates the domain `san` with the default numbers of extents. The second host has a thin guest in it.
fn create_domain(rig: &Rig, extent_mib: u64) -> LoopDevice {
    let file = rig.cluster.path("san");
    std::fs::File::create_new(&file).and_then(|file| file.set_len(LUN_BYTES)).expect("the LUN is created");
    let lun = LoopDevice::attach(&file);
    for host in [HOST_1, HOST_2] {
        lun.make_node(&rig.host(host).path(&lun.path)).expect("the host gets the LUN");
    }
    done(rig, &format!("domain create san --device {} --extent-size {extent_mib}M --no-sanlock", lun.path));
    done(rig, "settings set thin_reserve 128");
    done(rig, &format!("settings set thin_headroom {HEADROOM_EXTENTS}"));
    rig.cluster.await_reach("san", &[HOST_1, HOST_2]);
    done(rig, "disk create other --domain san --size 64G --format qcow2");
    rig.host(HOST_2).start_vm(&rig.vm("other", &["other"]));
    lun
}

/// `case` is a number of disks, or what dies when the guest has begun to write to one.
fn measure(mut rig: Rig, case: &str) {
    let count: u64 = case.parse().unwrap_or(1);
    // With the default extents, each disk would need 4 GiB.
    let extent_mib: u64 = setting("SDM_BENCH_EXTENT_MIB", if count == 1 { 128 } else { 16 });
    let mib = setting("SDM_BENCH_MIB", 8192_u64).max(count * FILLED_EXTENTS_MIN * extent_mib);
    let _lun = create_domain(&rig, extent_mib);
    let disks: Vec<String> = (0..count).map(|index| format!("disk-{index}")).collect();
    for disk in &disks {
        done(&rig, &format!("disk create {disk} --domain san --size 64G --format qcow2"));
    }
    let (guest, console, file) = (linux_guest_dir(), rig.cluster.path("console"), rig.cluster.path("linux.xml"));
    let mut arguments = vec![SCRIPT, "xml", text(&guest), "linux", text(&console)];
    arguments.extend(disks.iter().map(String::as_str));
    let xml =
        sdm_test_processes::run("bash", &arguments).replace("</cmdline>", &format!(" fill={}</cmdline>", mib / count));
    std::fs::write(&file, xml).expect("the definition is written");
    let output = || std::fs::read_to_string(&console).unwrap_or_default();
    let await_line =
        |line: &str| within(TIMEOUT, line, || if output().contains(line) { Ok(Instant::now()) } else { Err(output()) });

    let events = rig.cluster.path("events");
    let watch = ["-c", r#"exec virsh event --event lifecycle --loop >"$0""#, text(&events)];
    let _watcher = rig.host(HOST_1).start_program("sh", &watch);
    rig.sdm.done(&["vm", "start", text(&file)]);
    let begun = await_line("FILLING");
    if case == "leader" {
        let leader = rig.cluster.leader();
        rig.cluster.kill(&leader);
    } else if case == "host" {
        rig.crash_host(HOST_2);
    }
    assert!(!output().contains("FILLED"), "the guest has finished too early");
    let seconds = (await_line("FILLED") - begun).as_secs_f64();
    assert!(!output().contains("ERROR"), "{}", output());
    let events = std::fs::read_to_string(events).expect("virsh has run");
    assert!(events.contains("Started"), "virsh has missed events: {events}");

    let log = rig.cluster.process(HOST_1).expect("the worker runs").output();
    let extensions = log.lines().filter(|line| line.contains("extended a thin volume"));
    let mut times: Vec<u64> =
        extensions.filter_map(|line| line.split_once(" ms=")?.1.split(' ').next()?.parse().ok()).collect();
    times.sort_unstable();
    println!(
        "{case:<7} {mib:>6} MiB at {:>4.0} MiB/s   {} pauses   {} extensions: median {} ms, worst {} ms",
        mib as f64 / seconds,
        events.matches("Suspended").count(),
        times.len(),
        quantile(&times, 0.5),
        quantile(&times, 1.0),
    );
}

pub fn run() {
    if !ready("thin", &[Need::LinuxGuest]) {
        return;
    }
    for case in list::<String>("SDM_BENCH_CASES", "1,32,leader,host") {
        let Some(rig) = Rig::start(Layout { members: 3, hosts: 2, ..Layout::block() }) else { return };
        measure(rig, &case);
    }
}
