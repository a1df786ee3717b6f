//! Stores replicas, and finds those of a disk or a VM.

use crate::tables::backups::BACKUPS_LEVEL;
use crate::tables::catalog::Volume;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;

use crate::index::changed_rows::Touched;
use crate::state::State;
use crate::tables::replicas::Replica;

pub(crate) fn put_replica(state: &mut State, replica: Replica) {
    remove_replica(state, &replica.name);
    state.index.replica_disks.extend(disk_keys(&replica));
    state.index.replica_vms.extend(replica.vm.map(|vm| (vm, Some(replica.name.clone()))));
    state.index.replica_steps.extend(step_of(&replica).map(|step| (step, replica.name.clone())));
    state.replicas.put(replica.name.clone(), replica);
}

pub(crate) fn remove_replica(state: &mut State, name: &Name) {
    if let Some(old) = state.replicas.get(name) {
        for key in disk_keys(old) {
            state.index.replica_disks.remove(&key);
        }
        if let Some(vm) = old.vm {
            state.index.replica_vms.remove(&(vm, Some(name.clone())));
        }
        if let Some(step) = step_of(old) {
            state.index.replica_steps.remove(&step);
        }
    }
    state.replicas.remove(name);
    state.touch(Touched::Tasks);
}

fn disk_keys(replica: &Replica) -> impl Iterator<Item = (DiskId, Option<Name>)> + '_ {
    let disks = replica.disks.iter().flat_map(|disk| disk.target.into_iter().chain([disk.source]));
    disks.map(|disk| (disk, Some(replica.name.clone())))
}

fn step_of(replica: &Replica) -> Option<TxnId> {
    replica.task.as_ref()?.step
}

/// The replicas that copy the disk, or the one that it belongs to.
pub fn replicas_of(state: &State, disk: DiskId) -> impl Iterator<Item = &Replica> {
    let keys = state.index.replica_disks.range((disk, None)..).take_while(move |(of, _)| *of == disk);
    keys.filter_map(|(_, name)| state.replicas.get(name.as_ref()?))
}

/// The replica whose points the disk holds.
#[must_use]
pub fn holding_replica(state: &State, disk: DiskId) -> Option<&Replica> {
    replicas_of(state, disk).find(|replica| replica.disks.iter().any(|own| own.target == Some(disk)))
}

/// The open step of the replica's task that this transaction waits for.
#[must_use]
pub fn step_of_request<'s>(state: &'s State, txn: &Txn) -> Option<&'s Txn> {
    let Spec::Replica { name, .. } = &txn.spec else { return None };
    let task = state.replicas.get(name)?.task.as_ref().filter(|task| task.id == txn.id && txn.awaits_replica())?;
    state.txns.get(&task.step?)
}

/// Whether the rules of docs/adr/0049 apply.
pub(crate) fn backs_up_vms(state: &State) -> bool {
    state.meta.feature_level >= BACKUPS_LEVEL
}

/// The replicas of the VM, apart from those that are being removed.
pub fn replicas_of_vm(state: &State, vm: Uuid) -> impl Iterator<Item = &Replica> {
    let keys = state.index.replica_vms.range((vm, None)..).take_while(move |(of, _)| *of == vm);
    keys.filter_map(|(_, name)| state.replicas.get(name.as_ref()?)).filter(|replica| !replica.is_removed)
}

/// The disk that has taken the place of the source, or else the source.
#[must_use]
pub fn present_source(state: &State, disk: &ReplicaDisk) -> DiskId {
    let counts = |id: &DiskId| state.disks.contains(id) || is_rejected(state, disk);
    disk.successor.filter(counts).unwrap_or(disk.source)
}

/// Whether a restore has set the source aside, and the operator has not given it its name back.
fn is_rejected(state: &State, disk: &ReplicaDisk) -> bool {
    backs_up_vms(state) && state.disks.get(&disk.source).is_some_and(|row| row.name != disk.name)
}

fn is_source_gone(state: &State, disk: &ReplicaDisk) -> bool {
    !state.disks.contains(&present_source(state, disk))
}

/// Whether the replica's VM has lost both its definition and a disk, which only a deletion causes.
#[must_use]
pub fn is_vm_deleted(state: &State, replica: &Replica) -> bool {
    let Some(vm) = replica.vm.filter(|_| backs_up_vms(state)) else { return false };
    if state.definitions.contains(&vm) || state.runs.contains(&vm) {
        return false;
    }
    // A VM that was never defined may only have stopped.
    let mut syncs = replica.points.iter().map(|point| (replica.created_by.uuid(), point.sync));
    let was_defined = replica.points.is_empty() || syncs.any(|key| state.vm_versions.contains(&key));
    was_defined && replica.disks.iter().any(|disk| disk.is_wanted() && is_source_gone(state, disk))
}

/// Whether the replica only keeps the points of a deleted VM. The disks that a deletion has kept are still synced.
#[must_use]
pub fn is_archived(state: &State, replica: &Replica) -> bool {
    let mut wanted = replica.disks.iter().filter(|disk| disk.is_wanted());
    is_vm_deleted(state, replica) && wanted.all(|disk| disk.has_left_vm || is_source_gone(state, disk))
}

/// The replica whose anchor this snapshot of the disk is.
#[must_use]
pub fn replica_of_anchor<'s>(state: &'s State, disk: DiskId, volume: &Volume) -> Option<&'s Replica> {
    let id = volume.snapshot_id()?;
    let has_anchor = |own: &ReplicaDisk| own.source == disk && own.snapshots.contains(&id);
    replicas_of(state, disk).find(|replica| replica.disks.iter().any(has_anchor))
}
