//! Changes a run's disks for a hot-plug. A disk is attached before QEMU is asked to open it, and stays attached until a
//! worker reports that QEMU does not have it.

use super::missing_disks;
use super::runs::attach;
use super::runs::remove_disk;
use crate::apply::ApplyContext;
use crate::apply::vm::definitions;
use crate::state::State;
use crate::state::runs::put_run;
use crate::tables::attachments::Access;
use crate::tables::runs::VmChange;
use crate::tables::txn::Outcome;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DiskId;
use sdm_proto::limits::VM_LEASES_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

pub(in crate::apply) fn begin(state: &mut State, context: &mut ApplyContext, txn: &Txn) {
    let Spec::Vm(VmChange::Plug { vm, disk, read_only, .. }) = txn.spec else { return };
    missing_disks::acknowledge(state, vm, disk);
    let Some(mut run) = state.runs.get(&vm).cloned() else { return };
    let worker = run.worker();
    let access = if read_only { Access::Read } else { Access::Write };
    let has_lockspace = !read_only && has_lockspace(state, disk);
    run.disks.insert(disk, access);
    // Without a lock manager libvirt accepts a lease and ignores it. A lease that the VM started with shows that it has one.
    for side in run.sides.iter_mut().filter(|side| has_lockspace && (1..VM_LEASES_MAX).contains(&side.leased.len())) {
        side.leased.insert(disk);
    }
    put_run(state, run);
    attach(state, context, (vm, worker), disk, access, Some(txn));
}

fn has_lockspace(state: &State, disk: DiskId) -> bool {
    state.disks.get(&disk).and_then(|disk| state.domain_of(disk)).is_some_and(|domain| domain.sanlock.is_some())
}

pub(in crate::apply) fn commit(state: &mut State, txn: &Txn, change: &VmChange) -> Outcome {
    let vm = change.vm();
    let disk = change.disk();
    let own = disk.and_then(|disk| state.attachments_of(disk).find(|attachment| attachment.vm() == Some(vm)));
    let attachment = own.map(|attachment| attachment.token);
    let worker = txn.live().map(|live| live.worker);
    if let VmChange::Unplug { disk, .. } = change {
        missing_disks::acknowledge(state, vm, *disk);
        remove_disk(state, vm, *disk);
    }
    if let Some(change) = change.definition_change() {
        definitions::change(state, vm, change);
    }
    Outcome { disk, attachment, worker, ..Outcome::default() }
}

/// Whether it is the unplug of a disk that the guest has given up, for which a worker has nothing to do.
pub(in crate::apply) fn is_acknowledgement(state: &State, change: &VmChange) -> bool {
    let VmChange::Unplug { vm, disk, .. } = change else { return false };
    state.runs.get(vm).is_some_and(|run| !run.disks.contains_key(disk))
}

/// Records the device that the worker has chosen.
pub(in crate::apply) fn record_device(state: &mut State, txn: &Txn, device: Option<&String>) {
    let (&Spec::Vm(VmChange::Plug { vm, disk, .. }), Some(device)) = (&txn.spec, device) else { return };
    if state.meta.feature_level >= LEVEL_9
        && let Some(mut run) = state.runs.get(&vm).cloned()
    {
        run.devices.insert(disk, device.clone());
        put_run(state, run);
    }
}

/// Takes back the attachment of a plug that did not take place, or the record of a missing disk that has returned.
pub(in crate::apply) fn undo(state: &mut State, txn: &Txn, refusal: &Refusal) {
    if let Spec::Vm(VmChange::Plug { vm, disk, .. }) = txn.spec {
        remove_disk(state, vm, disk);
    }
    if let Spec::Vm(VmChange::Unplug { vm, disk, .. }) = txn.spec
        && refusal.reason == Reason::AlreadyAttached
    {
        missing_disks::forget(state, vm, disk);
    }
}
