//! Delays the collection of a replica's old placements, whose files a mirror may be reading, and holds damaged ones.

use crate::apply::retirement::hold;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::replicas::put_replica;
use crate::tables::gc::proof::Doubt;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaTask;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::token::Token;

/// The old placements that one disk keeps. An hourly sync with a merge makes half as many in a day.
const REPLACED_MAX: usize = 100;

/// Call when a transaction has turned a disk's placement into this garbage.
pub(in crate::apply) fn placement_replaced(state: &mut State, txn: &Txn, disk: DiskId, garbage: Token) {
    let (Some(replica), Some(row)) = (holding_replica(state, disk), state.garbage.get(&garbage)) else { return };
    if state.meta.feature_level < LEVEL_10 {
        return;
    }
    let mut replica = replica.clone();
    let is_repair = |copy: &PointCopy| copy.target == Some(disk) && copy.sound_layers.is_some() && !copy.drops_no_point;
    // The placement from before a task's first merge has every point that the ones between its merges have.
    let goes_at_once = |task: &ReplicaTask| task.progress.is_short_of_space || task.progress.merged.contains(&disk);
    let is_kept = !replica.is_removed && !replica.task.as_ref().is_some_and(goes_at_once);
    if matches!(&txn.spec, Spec::AddPoint { copies, .. } if copies.iter().any(is_repair)) {
        // Most of the data in these points is intact, and a mirror may have a sound copy of the file.
        hold(state, garbage, &Doubt::DamagedPoints);
    } else if !row.place.location.is_block() && is_kept {
        let due_ms = row.due_ms.saturating_add(replica.policy.keep_replaced_s() * 1000);
        state.change_garbage(garbage, |row| row.due_ms = due_ms);
    }
    for own in replica.disks.iter_mut().filter(|own| own.target == Some(disk)) {
        own.replaced.retain(|id| state.garbage.contains(id));
        own.replaced.push(garbage);
        // Held garbage stays in the list, because the status reports it.
        let is_held = |id: &Token| state.garbage.get(id).is_some_and(|row| row.held.is_some());
        if own.replaced.len() > REPLACED_MAX {
            let oldest = own.replaced.iter().position(|id| !is_held(id)).unwrap_or_default();
            make_due(state, own.replaced.remove(oldest));
        }
    }
    put_replica(state, replica);
}

/// Call when a disk has moved to this domain. Its replica creates further disks there, and a mirror must follow it.
pub(in crate::apply) fn disk_moved(state: &mut State, disk: DiskId, domain: DomainId) {
    let Some(replica) = holding_replica(state, disk).cloned() else { return };
    release(state, &replica);
    put_replica(state, Replica { domain, ..replica });
}

/// Returns whether the collector can now delete the garbage.
fn make_due(state: &mut State, id: Token) -> bool {
    let now_ms = state.meta.clock_ms;
    state.change_garbage(id, |row| row.due_ms = row.due_ms.min(now_ms));
    state.garbage.get(&id).is_some_and(|row| row.held.is_none())
}

/// Lets the collector delete the replica's old placements. Returns whether that frees any.
pub(in crate::apply) fn release(state: &mut State, replica: &Replica) -> bool {
    let mut frees_any = false;
    for id in replica.disks.iter().flat_map(|disk| &disk.replaced) {
        frees_any |= make_due(state, *id);
    }
    frees_any
}
