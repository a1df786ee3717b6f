//! What the cluster knows about the faults of the QEMU that runs a VM.

use super::run_of_disk;
use super::vm_label;
use crate::state::State;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::vm::QemuBuild;
use sdm_proto::vm::QemuFault;
use std::collections::BTreeMap;

/// The VMs that a warning names. It counts the others.
const NAMED_MAX: usize = 3;

/// Whether a sync has found lost writes that no operator has dealt with. The table of faults or a declared backport is
/// then wrong, perhaps on every host.
pub(crate) fn has_lost_writes(state: &State) -> bool {
    !state.index.lost_writes.is_empty()
}

/// Whether a plan should do without an active commit of the disk's leaf. This only chooses the method: a worker of 0.5
/// asks QEMU itself before it starts a job.
pub(crate) fn avoids_active_commit(state: &State, disk: DiskId) -> bool {
    if state.meta.feature_level < LEVEL_11 {
        return false;
    }
    if has_lost_writes(state) {
        return run_of_disk(state, disk).is_some();
    }
    let Some(side) = run_of_disk(state, disk).and_then(|run| run.sides.first()) else { return false };
    match &side.qemu {
        Some(qemu) => qemu.has(QemuFault::MirrorMissesWrites),
        None => !state.workers.get(&side.worker).is_some_and(|worker| worker.supports(LEVEL_11)),
    }
}

/// A message and a hint for each fault of each build on each host, and for each host whose worker has no guard.
#[must_use]
pub fn warnings(state: &State) -> Vec<(String, String)> {
    let mut faulty = BTreeMap::<(WorkerId, QemuFault, String), (&QemuBuild, Vec<String>)>::new();
    let mut unguarded = BTreeMap::<WorkerId, Vec<String>>::new();
    for run in state.runs.values() {
        let Some(side) = run.sides.first() else { continue };
        if !state.workers.get(&side.worker).is_some_and(|worker| worker.supports(LEVEL_11)) {
            unguarded.entry(side.worker).or_default().push(vm_label(&run.name));
        }
        let Some(qemu) = side.qemu.as_deref() else { continue };
        for fault in &qemu.faults {
            let (_, vms) = faulty.entry((side.worker, *fault, qemu.to_string())).or_insert((qemu, Vec::new()));
            vms.push(vm_label(&run.name));
        }
    }
    let mut warnings = Vec::new();
    for (worker, vms) in unguarded {
        let message = format!(
            "the worker of host {} is older than 0.5, so a move, a sync or a snapshot's deletion can lose writes of {}",
            state.worker_label(worker),
            listed(vms)
        );
        warnings.push((message, "upgrade that worker".to_owned()));
    }
    for ((worker, fault, _), (qemu, vms)) in faulty {
        let message =
            format!("{}; it runs {} on host {}", qemu.warning(fault), listed(vms), state.worker_label(worker));
        warnings.push((message, qemu.hint(fault)));
    }
    warnings
}

fn listed(mut vms: Vec<String>) -> String {
    vms.sort();
    let count = vms.len();
    vms.truncate(NAMED_MAX);
    let names = vms.join(", ");
    match count {
        1 => format!("VM {names}"),
        2..=NAMED_MAX => format!("the VMs {names}"),
        _ => format!("{} ({names} and others)", plural(count as u64, "VM")),
    }
}
