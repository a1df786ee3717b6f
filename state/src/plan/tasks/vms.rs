//! Derives the steps that move, merge or revert all disks of a VM.

use crate::plan::Plan;
use crate::plan::plan;
use crate::runs;
use crate::state::State;
use crate::state::runs::remove_run;
use crate::tables::locks::Mode;
use crate::tables::runs::VmChange;
use crate::tables::tasks::Goal;
use crate::tables::txn::Spec;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The steps that the goal still needs, in their order. Empty for a goal that is not about an existing VM.
pub(crate) fn remaining_steps(state: &State, goal: &Goal) -> Vec<Spec> {
    let mut steps = Vec::new();
    match *goal {
        Goal::MoveVm { ref disks, to, keep_sharing, .. } => {
            for &disk in disks.iter().filter(|disk| state.domain_of_disk(**disk) != Some(to)) {
                steps.push(if keep_sharing { Spec::RelocateDisk { disk, to } } else { Spec::MoveDisk { disk, to } });
            }
        }
        Goal::DeleteVmSnapshot { ref snapshots, .. } => {
            for &(disk, volume) in snapshots {
                // The step refuses a disk that has left the catalog.
                if !state.disks.contains(&disk) || has_snapshot(state, disk, volume) {
                    steps.push(Spec::DeleteSnapshot { disk, volume, in_place: false });
                }
            }
        }
        Goal::RevertVm { vm, ref disks, ref snapshots, discard_newer } => {
            if state.runs.contains(&vm) {
                steps.push(Spec::Vm(VmChange::Stop { vm, force: true }));
            }
            steps.push(Spec::RevertVm { vm, disks: disks.clone(), snapshots: snapshots.clone(), discard_newer });
        }
        Goal::Build(_) | Goal::Drain(_) | Goal::Accept(_) | Goal::Repair(_) => {}
    }
    steps
}

pub(crate) fn has_snapshot(state: &State, disk: DiskId, id: VolumeId) -> bool {
    state.chain(disk).any(|row| row.snapshot_id() == Some(id))
}

/// The VM's name, and its form in the objects of a transaction.
fn names(state: &State, vm: Uuid) -> Result<(String, String), Refusal> {
    if let Some(run) = state.runs.get(&vm) {
        return Ok((runs::vm_label(&run.name), runs::vm_object(state, run)));
    }
    let definition = runs::known_definition(state, vm)?;
    Ok((runs::vm_label(&definition.name), format!("vm/{}", runs::definition_word(state, definition))))
}

/// Locks the VM and what all steps lock. `summary` gets the VM's name.
pub(super) fn plan_steps(
    state: &State,
    vm: Uuid,
    goal: &Goal,
    summary: impl FnOnce(&str) -> String,
) -> Result<Plan, Refusal> {
    let (name, object) = names(state, vm)?;
    let mut locks = vec![(runs::disks_lock(vm), Mode::Exclusive)];
    for step in remaining_steps(state, goal) {
        locks.extend(super::held_locks(state, &step)?);
    }
    Ok(plan(locks, summary(&name), &[object]))
}

/// Everything that would refuse the revert refuses the power-off too.
pub(super) fn plan_revert(state: &State, vm: Uuid, goal: &Goal) -> Result<Plan, Refusal> {
    let (name, _) = names(state, vm)?;
    if let Some(run) = state.runs.get(&vm) {
        state.plan_admitted(&Spec::Vm(VmChange::Stop { vm, force: true }), None)?;
        let definition = runs::known_definition(state, vm)?;
        if let Some(disk) = run.writable_disks().find(|disk| definition.drive_of(*disk).is_none()) {
            let disk = runs::disk_name_or_id(state, disk);
            let message = format!("disk {disk} would not be reverted, because the VM's definition does not have it");
            let hint = format!("detach it, or add it: sdm vm attach {} {disk} --persistent", runs::vm_word(state, run));
            return Err(Refusal::new(Class::Precondition, Reason::StaleDefinition, message).hint(hint));
        }
    }
    plan_steps(&after_power_off(state, vm), vm, goal, |_| format!("power off and revert VM {name}"))
}

/// A copy of the state in which the VM does not run.
pub(crate) fn after_power_off(state: &State, vm: Uuid) -> State {
    let mut stopped = state.clone();
    for disk in state.runs.get(&vm).iter().flat_map(|run| run.disks.keys()) {
        for attachment in state.attachments_of(*disk).filter(|attachment| attachment.vm() == Some(vm)) {
            stopped.remove_attachment(attachment.token);
        }
    }
    remove_run(&mut stopped, vm);
    stopped
}
