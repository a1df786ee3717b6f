//! Records the merges of expired points, and chooses a method that needs less space when one does not fit.

use super::points::remove_merged_points;
use super::tasks::PUT_OFF;
use super::tasks::frees_space;
use super::tasks::verifies_again;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::replicas::Expiry;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaTask;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// Records a merge of the replica's layers, or the new digest after one.
pub(super) fn merge_ended(
    state: &mut State,
    replica: &mut Replica,
    task: &mut ReplicaTask,
    txn: &Txn,
    refusal: Option<&Refusal>,
) {
    let Some(disk) = txn.spec.describe().disk else { return };
    remove_merged_points(state, replica);
    let accepted = task.progress.rewritten.take();
    if let Some([lower, upper]) = task.progress.in_place {
        // The written files have lost their digests, also if the merge has failed.
        let mut written = Vec::new();
        if txn.is_merge_in_place() {
            written.push(upper);
        }
        if task.progress.frees_merged && (txn.is_merge_in_place() || accepted == Some((disk, upper))) {
            written.push(lower);
        }
        let lacks_digest = |id: &VolumeId| state.volumes.get(id).is_some_and(|row| !row.has_checksum());
        task.progress.rewritten = written.into_iter().find(lacks_digest).map(|volume| (disk, volume));
    }
    let Some(refusal) = refusal else {
        let is_merge = matches!(txn.spec, Spec::DeleteSnapshot { .. });
        if state.meta.feature_level >= LEVEL_11 && is_merge && !task.progress.merged.contains(&disk) {
            task.progress.merged.push(disk);
        }
        return;
    };
    if frees_space(state, replica, task, refusal) || needs_less_space(state, task, txn, refusal) {
        return;
    }
    verifies_again(state, task, txn, disk, refusal);
    task.skipped.push(disk);
    // A hold or a longer retention has stopped the merge.
    let is_withdrawn = refusal.reason == Reason::ReplicaReadOnly;
    if !refusal.is_any(&PUT_OFF) && !is_withdrawn {
        let error = with_merge_hint(replica, task.progress.expiry, refusal.clone());
        task.cleanup_error.get_or_insert(error);
    }
}

/// Has a prune repeat a merge that did not fit with the next smaller method. Returns whether there is one.
fn needs_less_space(state: &State, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) -> bool {
    let Spec::DeleteSnapshot { disk, volume, in_place } = txn.spec else { return false };
    if task.progress.expiry != Expiry::Prune {
        return false;
    }
    if !in_place && refusal.reason == Reason::NoSpace {
        task.progress.in_place = state.child_in_chain(disk, volume).map(|upper| [volume, upper.id]);
        task.progress.frees_merged = false;
        return true;
    }
    // A linked clone still reads the clusters that the upper file hides.
    let is_shared = state.disks.get(&disk).is_none_or(|row| state.is_used_beside(row, volume));
    let is_next = refusal.reason == Reason::MergeMustFree && !is_shared && !task.progress.frees_merged;
    task.progress.frees_merged |= is_next;
    is_next
}

/// Ends the point of a file whose clusters a merge is about to free.
pub(super) fn give_up_point(state: &mut State, replica: &mut Replica, volume: VolumeId) {
    if let Some(row) = state.volumes.get(&volume).cloned() {
        state.put_volume(Volume { snapshot: None, overwritten: true, ..row.without_checksums() });
    }
    remove_merged_points(state, replica);
}

/// Replaces the hint of a merge that lacks space, because an operator cannot delete a replica's snapshots.
fn with_merge_hint(replica: &Replica, expiry: Expiry, refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::NoSpace {
        return refusal;
    }
    let prune = format!("sdm replica set {} --prune", replica.name);
    refusal.hint(match expiry {
        Expiry::Prune => format!("add space to the domain, and then merge again: {prune}"),
        Expiry::Off | Expiry::AfterSync => format!("add space to the domain, or merge in place: {prune}"),
    })
}
