//! The operations on a running VM's disks, their steps, and the check of their effects.

use super::Case;
use super::Victim;
use super::assert_runs;
use super::restart;
use sdm_test_cluster::request_id;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::LARGE_DISK_BYTES;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::until;
use serde_json::Value;

/// Each write touches four clusters, of which at least one is in no other layer.
const WRITES_PER_LAYER: usize = 5;

/// After the build and the links, and before the first call to libvirt.
const BEGUN: &[&str] = &["live.begun"];
const SNAPSHOT: &[&str] = &["live.snapshot.checked", "live.snapshot.taken", "live.snapshot.thawed"];
/// Only a faulty QEMU has these.
pub const SCAN: &[&str] =
    &["live.scan.noted", "live.scan.suspended", "live.scan.started", "live.scan.proven", "live.scan.resumed"];
const FLUSH: &[&str] = &["live.flush.noted", "live.flush.suspended", "live.flush.resumed"];
const SWITCH: &[&str] =
    &["live.switch.noted", "live.switch.suspended", "live.switch.pivoted", "live.switch.marked", "live.switch.resumed"];
const RELINK: &[&str] = &["live.relink.done"];

pub struct Operation {
    pub name: &'static str,
    disks: &'static [&'static str],
    /// For an operation that plugs or unplugs the disk `extra`: whether it is plugged in before.
    plugging: Option<bool>,
    /// The snapshots of `root` that exist before the operation.
    snapshots: &'static [&'static str],
    command: &'static [&'static str],
    steps: &'static [&'static [&'static str]],
    /// Whether `sdm disk show` has the operation's effect.
    is_done: fn(&Value) -> bool,
}

pub static OPERATIONS: &[Operation] = &[
    Operation {
        name: "snapshot",
        disks: &["root"],
        plugging: None,
        snapshots: &[],
        command: &["snapshot", "create", "root", "new"],
        steps: &[BEGUN, SNAPSHOT],
        is_done: |disk| has_snapshot(disk, "new"),
    },
    Operation {
        name: "vm-snapshot",
        disks: &["root", "data"],
        plugging: None,
        snapshots: &["old"],
        command: &["vm", "snapshot", "vm", "new"],
        steps: &[BEGUN, SNAPSHOT],
        is_done: |disk| has_snapshot(disk, "new"),
    },
    Operation {
        name: "growth",
        disks: &["root"],
        plugging: None,
        snapshots: &["old"],
        command: &["disk", "resize", "root", "64G"],
        steps: &[BEGUN, &["live.grow.reserved", "live.grow.resized"]],
        is_done: |disk| disk["virtual_size"] == 2 * LARGE_DISK_BYTES,
    },
    Operation {
        name: "pull",
        disks: &["root"],
        plugging: None,
        snapshots: &["kept", "old"],
        command: &["snapshot", "delete", "root", "old", "--in-place", "--yes"],
        steps: &[BEGUN, &["live.pull.started", "live.pull.finished"], FLUSH, RELINK],
        is_done: |disk| layers(disk) == 2,
    },
    Operation {
        name: "commit",
        disks: &["root"],
        plugging: None,
        snapshots: &["old", "kept"],
        command: &["snapshot", "delete", "root", "old", "--yes"],
        steps: &[BEGUN, &["live.commit.started", "live.commit.finished"], FLUSH, RELINK],
        is_done: |disk| layers(disk) == 2,
    },
    Operation {
        name: "active-commit",
        disks: &["root"],
        plugging: None,
        snapshots: &["old"],
        command: &["snapshot", "delete", "root", "old", "--yes"],
        steps: &[BEGUN, SCAN, &["live.commit.started", "live.commit.ready"], SWITCH, RELINK],
        is_done: |disk| layers(disk) == 1,
    },
    Operation {
        name: "move",
        disks: &["root"],
        plugging: None,
        // The leaf is then qcow2, whose tables QEMU does not flush while it is a mirror's target.
        snapshots: &["kept"],
        command: &["disk", "move", "root", "--to", DOMAIN_2],
        steps: &[BEGUN, SCAN, &["live.mirror.started", "live.mirror.ready"], SWITCH],
        is_done: |disk| disk["domain"] == DOMAIN_2,
    },
    Operation {
        name: "attach",
        disks: &["root"],
        plugging: Some(false),
        snapshots: &[],
        command: &["vm", "attach", "vm", "extra"],
        steps: &[BEGUN, &["live.plug.leased", "live.plug.plugged"]],
        is_done: is_attached,
    },
    Operation {
        name: "detach",
        disks: &["root"],
        plugging: Some(true),
        snapshots: &[],
        command: &["vm", "detach", "vm", "extra"],
        steps: &[BEGUN, &["live.unplug.asked", "live.unplug.released"]],
        is_done: |disk| !is_attached(disk),
    },
];

fn is_attached(disk: &Value) -> bool {
    disk["attachments"].as_array().is_some_and(|attachments| !attachments.is_empty())
}

fn has_snapshot(disk: &Value, name: &str) -> bool {
    disk["snapshots"].as_array().into_iter().flatten().any(|snapshot| snapshot["name"] == name)
}

fn layers(disk: &Value) -> usize {
    disk["volumes"].as_array().map_or(0, Vec::len)
}

impl Operation {
    pub fn steps(&self) -> impl Iterator<Item = &'static str> + use<> {
        let steps: &'static [&'static [&'static str]] = self.steps;
        steps.iter().flat_map(|group| group.iter().copied())
    }

    fn mirrors_the_leaf(&self) -> bool {
        self.steps.contains(&SWITCH)
    }
}

/// Returns the VM, which runs, and the phase in which the transaction ended.
pub fn run(rig: &mut Rig, operation: &Operation, step: &str, case: &Case) -> (Vm, String) {
    let vm = rig.running_large_vm("vm", operation.disks);
    if let Some(is_plugged) = operation.plugging {
        rig.sdm.done(&["disk", "create", "extra", "--domain", DOMAIN_2, "--size", "1M"]);
        if is_plugged {
            rig.sdm.done(&["vm", "attach", "vm", "extra"]);
        }
    }
    // Each snapshot, and the writes that it must contain.
    let mut snapshots = Vec::new();
    for name in operation.snapshots {
        vm.await_writes(WRITES_PER_LAYER);
        snapshots.push((*name, vm.acknowledged()));
        rig.sdm.done(&["snapshot", "create", "root", name]);
    }
    if operation.mirrors_the_leaf() {
        rig.restart_with_cold_tables(&vm);
    }
    vm.await_writes(WRITES_PER_LAYER);
    if case.is_idle {
        rig.host(HOST_1).make_idle(&vm);
    }
    snapshots.push(("new", vm.acknowledged()));

    let (gate, id) = (rig.host(HOST_1).gate(step), request_id(&rig.sdm));
    let mut command = rig.sdm.start(&[operation.command, &["--request-id", &id]].concat());
    until(&format!("the worker reaches {step}, or the command ends"), || {
        if gate.is_reached() || !command.is_running() { Ok(()) } else { Err("it has not".to_owned()) }
    });
    assert!(gate.is_reached(), "{step} was not reached; only a debug build has failpoints: {:?}", command.finish());
    if !case.is_idle && rig.host(HOST_1).state(&vm).is_some_and(|state| state.starts_with("running")) {
        // These writes exist only on the side that the guest uses at this step.
        vm.await_writes(WRITES_PER_LAYER);
    }
    case.victim.kill(rig, &vm, || gate.open());

    let (phase, history) = until("the transaction has ended", || {
        let (txn, history) = txn_history(&rig.sdm, &id);
        let (phase, history) = (text_of(&txn, "phase").to_owned(), history.join("\n"));
        if phase == "committed" || phase == "aborted" { Ok((phase, history)) } else { Err(format!("{txn}\n{history}")) }
    });
    let (finished, is_committed) = (command.finish(), phase == "committed");
    eprintln!("{history}");
    assert_eq!(finished.code == 0, is_committed, "{finished:?}");
    // The operation cannot begin without libvirtd, or continue without QEMU.
    let may_abort = matches!((case.victim, step), (Victim::Qemu(_), _) | (Victim::Libvirtd(_), "live.begun"));
    assert!(is_committed || may_abort, "{finished:?}");
    if operation.plugging.is_some() && !matches!(case.victim, Victim::Qemu(_)) {
        let shown = rig.sdm.done(&["disk", "show", "extra"]);
        assert_eq!((operation.is_done)(&shown), is_committed, "the transaction is {phase}: {shown}");
        let devices = rig.host(HOST_1).virsh(&["domblklist", "vm"]);
        assert_eq!(devices.contains(text_of(&shown, "id")), is_attached(&shown), "{devices}\n{shown}");
    }
    for disk in operation.disks.iter().filter(|_| operation.plugging.is_none()) {
        let shown = rig.sdm.done(&["disk", "show", disk]);
        assert_eq!((operation.is_done)(&shown), is_committed, "the transaction is {phase}: {shown}");
        assert!(has_snapshot(&shown, "kept") || !operation.snapshots.contains(&"kept"), "{shown}");
        for (name, writes) in snapshots.iter().filter(|(name, _)| has_snapshot(&shown, name)) {
            assert_eq!(
                rig.missing_in_snapshot(&vm, disk, name, writes),
                [],
                "writes missing in snapshot {name} of {disk}"
            );
        }
    }
    match case.victim {
        Victim::Qemu(_) => restart(rig, &vm),
        _ => assert_runs(rig, HOST_1, &vm, case),
    }
    (vm, phase)
}
