//! The steps in which a sync renews the anchors of two disks by active commits, and the check of its points.

use super::Case;
use super::Victim;
use super::assert_runs;
use super::restart;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::MEDIUM_DISK_BYTES;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;

const DISKS: &[&str] = &["root", "data"];

/// Each write touches four clusters.
const WRITES: usize = 5;

/// A step that each disk has is struck at the first disk.
pub const STEPS: &[&str] = &[
    "live.begun",
    "live.commit.started",
    "live.commit.ready",
    "live.leaves.noted",
    "live.leaves.suspended",
    "live.leaves.pivoted",
    "live.leaves.marked",
    "live.leaves.snapshot",
    "live.leaves.resumed",
    "live.leaves.comparing",
    "live.relink.done",
];

/// Returns the VM, which runs, and the method of the interrupted sync's point.
pub fn run(rig: &mut Rig, step: &str, case: &Case) -> (Vm, String) {
    let vm = rig.create_vm_with_size("vm", DISKS, MEDIUM_DISK_BYTES);
    rig.host(HOST_1).start_vm(&vm);
    // One anchor is then raw, and the other qcow2.
    rig.sdm.done(&["snapshot", "create", "data", "base"]);
    rig.sdm.done(&["replica", "create", "r", "--vm", "vm", "--to", DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    rig.restart_with_cold_tables(&vm);
    vm.await_writes(WRITES);
    if case.is_idle {
        rig.host(HOST_1).make_idle(&vm);
    }
    let (before, gate) = (vm.acknowledged(), rig.host(HOST_1).gate(step));
    rig.sdm.done(&["replica", "sync", "r", "--no-wait"]);
    gate.await_reached();
    if !case.is_idle && rig.host(HOST_1).state(&vm).is_some_and(|state| state.starts_with("running")) {
        vm.await_writes(WRITES);
    }
    case.victim.kill(rig, &vm, || gate.open());

    let replica = until("the sync has ended", || match rig.sdm.done(&["replica", "show", "r"]) {
        replica if replica["task"].is_null() => Ok(replica),
        replica => Err(replica.to_string()),
    });
    let point = &replica["points"][1];
    if point.is_null() {
        // No snapshot can be taken without libvirtd, or while the cluster learns that QEMU is gone.
        assert!(matches!(case.victim, Victim::Qemu(_) | Victim::Libvirtd(_)), "{replica}");
    } else {
        rig.compare_with_anchors(DISKS, text_of(point, "name"));
        let missing = |disk, writes: &[_]| rig.missing_in_snapshot(&vm, disk, text_of(point, "name"), writes);
        assert_eq!([missing("r.root", &before), missing("r.data", &before)], [[], []]);
        // One write may have been in flight, and complete on only one disk.
        let all = vm.acknowledged();
        assert!(missing("r.root", &all).len().abs_diff(missing("r.data", &all).len()) <= 1, "two instants");
    }
    match case.victim {
        Victim::Qemu(_) => restart(rig, &vm),
        _ => assert_runs(rig, HOST_1, &vm, case),
    }
    let next = rig.sync_and_compare(DISKS);
    assert!(point.is_null() || next["method"] == "increment", "{next}");
    for (disk, volumes) in [("root", 2), ("data", 3)] {
        assert_eq!(rig.sdm.done(&["disk", "show", disk])["volumes"].as_array().map(Vec::len), Some(volumes));
    }
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    (vm, point["method"].as_str().unwrap_or("no point").to_owned())
}
