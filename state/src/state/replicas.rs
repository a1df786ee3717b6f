//! Stores replicas, and finds those of a disk.

use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;

use crate::index::changed_rows::Touched;
use crate::state::State;
use crate::tables::replicas::Replica;

pub(crate) fn put_replica(state: &mut State, replica: Replica) {
    remove_replica(state, &replica.name);
    state.index.replica_disks.extend(disk_keys(&replica));
    state.index.replica_steps.extend(step_of(&replica).map(|step| (step, replica.name.clone())));
    state.replicas.put(replica.name.clone(), replica);
}

pub(crate) fn remove_replica(state: &mut State, name: &Name) {
    if let Some(old) = state.replicas.get(name) {
        for key in disk_keys(old) {
            state.index.replica_disks.remove(&key);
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
