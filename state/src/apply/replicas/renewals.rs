//! Records where the changes since the newest point are, after a sync has begun to commit leaves into their anchors.

use crate::apply::retirement::hold;
use crate::plan::replicas::anchors::newest_point;
use crate::plan::replicas::anchors::own_layer;
use crate::plan::replicas::anchors::writing_side;
use crate::plan::replicas::lost_writes;
use crate::plan::replicas::shared_anchors::kept_leaves;
use crate::plan::vm::live_merge::Merge;
use crate::state::State;
use crate::state::replicas::put_replica;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Volume;
use crate::tables::gc::garbage::LostWrites;
use crate::tables::gc::proof::Doubt;
use crate::tables::replicas::CommittedLeaf;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::KeptLeaf;
use crate::tables::replicas::LeafPlace;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::SharedAnchor;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::token::Token;

fn committed_leaf(state: &State, disk: &ReplicaDisk, row: &Volume, place: LeafPlace) -> Option<Box<CommittedLeaf>> {
    let since = newest_point(state, disk)?.origin?;
    Some(Box::new(CommittedLeaf { since, row: row.clone().without_checksums(), place }))
}

/// Whether the renewal overwrites the disk's anchor. Below level 11, it overwrites only those of its own replica.
fn is_overwritten(state: &State, txn: &Txn, disk: &ReplicaDisk) -> bool {
    let Spec::RenewAnchors { origins, .. } = &txn.spec else { return false };
    let origin = newest_point(state, disk).and_then(|point| point.origin);
    state.meta.feature_level < LEVEL_11 || origin.is_some_and(|origin| origins.contains(&origin))
}

/// Changes the entries of the other replicas whose anchor on this source the renewal overwrites.
fn change_sharers(state: &mut State, txn: &Txn, source: DiskId, change: impl Fn(&State, &mut ReplicaDisk)) {
    let Spec::RenewAnchors { replica: own, .. } = &txn.spec else { return };
    if state.meta.feature_level < LEVEL_11 {
        return;
    }
    let others = replicas_of(state, source).filter(|replica| replica.name != *own);
    for mut replica in others.cloned().collect::<Vec<_>>() {
        for disk in replica.current_disks_mut().filter(|disk| disk.source == source && is_overwritten(state, txn, disk))
        {
            change(state, disk);
        }
        put_replica(state, replica);
    }
}

/// Keeps the old leaf for the copies that need it. Call it when a committed transaction has turned its placement into
/// garbage.
pub(in crate::apply) fn leaf_replaced(state: &mut State, txn: &Txn, source: DiskId, leaf: &Volume, garbage: Token) {
    let Spec::RenewAnchors { replica: name, .. } = &txn.spec else { return };
    hold_if_different(state, txn, source, garbage);
    let Some((mut replica, row)) = state.replicas.get(name).cloned().zip(state.garbage.get(&garbage).cloned()) else {
        return;
    };
    // In a gap, the guest writes directly into the anchor. Only a comparison finds those writes.
    let has_no_gap = txn.live().and_then(|live| live.switched.as_ref()).is_some_and(|switched| switched.has_no_gap);
    for disk in replica.current_disks_mut().filter(|disk| disk.source == source && is_overwritten(state, txn, disk)) {
        disk.committed_leaf =
            if has_no_gap { committed_leaf(state, disk, leaf, LeafPlace::Garbage(garbage)) } else { None };
    }
    // A later sync would put the leaf's writes into a point, although the source has lost them.
    let is_trusted = has_no_gap && row.lost_writes.is_none();
    let leaf_of = (state.meta.feature_level >= LEVEL_11).then_some(source);
    state.change_garbage(garbage, |row| {
        row.reader = Some(name.clone());
        row.leaf_of = leaf_of;
    });
    put_replica(state, replica);

    let kept = KeptLeaf { row: leaf.clone().without_checksums(), garbage };
    change_sharers(state, txn, source, |state, disk| {
        disk.committed_leaf = None;
        disk.shared_anchor = if is_trusted { with_leaf(state, disk, &kept) } else { None };
        disk.snapshots.retain(|id| own_layer(state, source, *id).is_some());
        disk.snapshots.extend(disk.shared_anchor.as_ref().map(|shared| shared.snapshot));
    });
}

/// The disk's shared anchor, after this leaf was committed into it.
fn with_leaf(state: &State, disk: &ReplicaDisk, leaf: &KeptLeaf) -> Option<Box<SharedAnchor>> {
    let since = newest_point(state, disk)?.origin?;
    let snapshot = state.volumes.get(&leaf.row.parent?)?.snapshot_id()?;
    let mut leaves = kept_leaves(state, disk)?.to_vec();
    leaves.push(leaf.clone());
    Some(Box::new(SharedAnchor { since, snapshot, leaves }))
}

fn hold_if_different(state: &mut State, txn: &Txn, source: DiskId, garbage: Token) {
    let Some(switched) = txn.live().and_then(|live| live.switched.as_ref()) else { return };
    let Some(difference) = switched.differences.iter().find(|difference| difference.disk == source) else { return };
    let lost_writes = Box::new(LostWrites { difference: *difference, point: None });
    hold(state, garbage, &Doubt::LostWrites);
    state.change_garbage(garbage, |row| row.lost_writes = Some(lost_writes));
}

/// Holds a new point that was made from a leaf whose writes the source lacks, and fails the sync. The next sync compares, because the point
/// differs from its anchor.
pub(super) fn hold_sound_point(
    state: &mut State,
    replica: &mut Replica,
    task: &mut ReplicaTask,
    point: &Name,
    copies: &[PointCopy],
) {
    for leaf in copies.iter().filter_map(|copy| copy.committed_leaf.as_deref()) {
        let LeafPlace::Garbage(id) = leaf.place else { continue };
        let Some(mut garbage) = state.garbage.get(&id).cloned() else { continue };
        let Some(lost) = &mut garbage.lost_writes else { continue };
        lost.point = Some(point.clone());
        task.error = lost_writes::refusal(state, &garbage);
        state.put_garbage(garbage);
        replica.must_compare = Some(Comparison::ChangedOutside);
        if !replica.policy.held.contains(point) {
            replica.policy.held.push(point.clone());
        }
    }
}

/// Fails the sync if its commit has lost writes that its point lacks too, because the point was not copied from the leaf.
pub(super) fn report_lost_writes(state: &State, task: &mut ReplicaTask, copies: &[PointCopy]) {
    if state.meta.feature_level < LEVEL_11 {
        return;
    }
    for copy in copies {
        let taken = state.chain(copy.source).find(|row| row.snapshot_id() == Some(copy.snapshot));
        let Some(snapshot) = taken.and_then(|row| row.snapshot.as_ref()) else { continue };
        if task.error.is_none() {
            task.error = lost_writes::refusal_of(state, snapshot.txn);
        }
    }
}

/// Records the anchors that an aborted renewal has left without a name. The cleanup deletes them after the next point.
pub(super) fn aborted(state: &mut State, replica: &mut Replica, txn: &Txn) {
    let Some(live) = txn.live() else { return };
    let record_remnant = |state: &State, disk: &mut ReplicaDisk| {
        let Some(Merge { lower, upper, .. }) = Merge::of_leaf(state, disk.source) else { return };
        if lower.snapshot.is_some() {
            return;
        }
        if !disk.snapshots.contains(&lower.id) {
            disk.snapshots.push(lower.id);
        }
        if !is_overwritten(state, txn, disk) {
            return;
        }
        disk.committed_leaf = match writing_side(state, disk.source) {
            Some(side) if !live.has_switched(disk.source) => {
                committed_leaf(state, disk, upper, LeafPlace::Chain { side })
            }
            Some(_) | None => None,
        };
    };
    for disk in replica.current_disks_mut().filter(|disk| live.disks.contains(&disk.source)) {
        record_remnant(state, disk);
    }
    for source in &live.disks {
        change_sharers(state, txn, *source, record_remnant);
    }
}

/// Lets the collector delete the leaves that have left their chains.
pub(super) fn release_leaves(replica: &mut Replica) {
    for disk in &mut replica.disks {
        disk.committed_leaf.take_if(|leaf| matches!(leaf.place, LeafPlace::Garbage(_)));
    }
}
