//! The steps of `virsh migrate`. A second libvirt hook, which runs after sdm's, holds the migration at each of them.

use super::Case;
use super::Victim;
use super::assert_runs;
use super::restart;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_processes::until;

pub struct Step {
    pub name: &'static str,
    host: &'static str,
    /// The operation with which libvirt calls its hooks there.
    hook: &'static str,
    /// The hosts that have a QEMU at this step.
    qemus: &'static [&'static str],
}

pub static STEPS: &[Step] = &[
    Step { name: "target-announced", host: HOST_2, hook: "migrate", qemus: &[HOST_1] },
    Step { name: "target-granted", host: HOST_2, hook: "prepare", qemus: &[HOST_1] },
    Step { name: "target-started", host: HOST_2, hook: "started", qemus: &[HOST_1, HOST_2] },
    Step { name: "source-stopped", host: HOST_1, hook: "stopped", qemus: &[HOST_2] },
    Step { name: "source-released", host: HOST_1, hook: "release", qemus: &[HOST_2] },
];

impl Step {
    pub fn victims(&'static self) -> impl Iterator<Item = Victim> {
        let all = [HOST_1, HOST_2].into_iter().flat_map(Victim::all_of).chain([Victim::Leader]);
        all.filter(|victim| !matches!(victim, Victim::Qemu(host) if !self.qemus.contains(host)))
    }
}

/// Returns the VM, which runs, and where the kill left it.
pub fn run(rig: &mut Rig, step: &Step, case: &Case) -> (Vm, String) {
    let vm = rig.running_large_vm("vm", &["root"]);
    // QEMU must hand over the cached tables of a qcow2 leaf.
    rig.sdm.done(&["snapshot", "create", "root", "old"]);
    vm.await_writes(3);
    if case.is_idle {
        rig.host(HOST_1).make_idle(&vm);
    }
    let gate = rig.host(step.host).hook_gate(step.hook);
    let mut migration = rig.host(HOST_1).migrate(&vm, rig.host(HOST_2), &[]);
    until("libvirt reaches the step, or virsh ends", || {
        if gate.is_reached() || !migration.is_running() { Ok(()) } else { Err("it has not".to_owned()) }
    });
    assert!(gate.is_reached(), "{} was not reached: {:?}", step.name, migration.finish());
    case.victim.kill(rig, &vm, || gate.open());
    // virsh may report an error although the guest has moved, so only the hosts can tell where it is.
    let migrated = migration.finish();
    eprintln!("{migrated:?}");
    let holder = until("at most one QEMU is left", || {
        let holders: Vec<_> =
            [HOST_1, HOST_2].into_iter().filter(|host| rig.host(host).qemu_pid(&vm).is_some()).collect();
        match holders[..] {
            [] => Ok(None),
            [host] if rig.host(host).state(&vm).is_some_and(|state| state.starts_with("running")) => Ok(Some(host)),
            _ => Err(format!("{:?}", [HOST_1, HOST_2].map(|host| rig.host(host).state(&vm)))),
        }
    });
    assert!(migrated.code != 0 || holder != Some(HOST_1), "the guest is still on the source: {migrated:?}");
    match holder {
        Some(host) => assert_runs(rig, host, &vm, case),
        None => {
            assert!(matches!(case.victim, Victim::Qemu(_)), "the guest has died");
            restart(rig, &vm);
        }
    }
    (vm, holder.map_or("restarted".to_owned(), |host| format!("runs on {host}")))
}
