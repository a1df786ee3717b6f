//! Lets the replicas of one disk share an anchor, so that each of their syncs can begin with an active commit.
//!
//! ```text
//!  near and far   anchor ◄─ leaf 1
//!  near syncs     anchor + leaf 1 ◄─ leaf 2             far keeps leaf 1
//!  far syncs      anchor + leaf 1 + leaf 2 ◄─ leaf 3    far copies leaves 1 and 2, and near keeps leaf 2
//! ```
//! A kept leaf stays in its replaced placement. A replica that has lost one compares.

use crate::live::txn_of_disk;
use crate::plan::increments::layers_up_to;
use crate::plan::replicas::anchors::is_below_leaf;
use crate::plan::replicas::anchors::newest_point;
use crate::plan::replicas::anchors::own_layer;
use crate::plan::vm::live_merge::Merge;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::gc::garbage::Garbage;
use crate::tables::replicas::KEPT_LEAVES_MAX;
use crate::tables::replicas::KeptLeaf;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::SharedAnchor;
use crate::tables::txn::Spec;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;

/// The entry of each replica that copies the disk.
fn entries(state: &State, source: DiskId) -> impl Iterator<Item = (&Replica, &ReplicaDisk)> {
    let replicas = replicas_of(state, source).filter(|replica| !replica.is_removed);
    replicas.filter_map(move |replica| Some((replica, replica.current_disks().find(|disk| disk.source == source)?)))
}

pub(crate) fn shared_anchor<'d>(state: &State, disk: &'d ReplicaDisk) -> Option<&'d SharedAnchor> {
    let origin = newest_point(state, disk)?.origin?;
    disk.shared_anchor.as_deref().filter(|shared| shared.since == origin)
}

/// `None` if the collector has begun to delete the leaf, or the disk has moved.
pub(crate) fn placement_of(state: &State, source: DiskId, leaf: &KeptLeaf) -> Option<PlacementId> {
    let garbage = state.garbage.get(&leaf.garbage)?;
    let is_in_domain = state.domain_of_disk(source) == Some(garbage.place.domain);
    if is_in_domain && !garbage.is_deletion_assigned() { garbage.placement } else { None }
}

/// The leaves that the disk's next copy must read. `None` if one is lost, so that its changes are unknown.
pub(crate) fn kept_leaves<'d>(state: &State, disk: &'d ReplicaDisk) -> Option<&'d [KeptLeaf]> {
    let leaves = shared_anchor(state, disk).map(|shared| &shared.leaves[..]).unwrap_or_default();
    leaves.iter().all(|leaf| placement_of(state, disk.source, leaf).is_some()).then_some(leaves)
}

/// The origins of the newest points whose anchors an active commit on these disks overwrites.
pub(crate) fn origins(state: &State, disks: &[DiskId]) -> Vec<VolumeId> {
    if state.meta.feature_level < LEVEL_11 {
        return Vec::new();
    }
    let all = disks.iter().flat_map(|source| entries(state, *source));
    let overwritten = all.filter(|(_, disk)| is_below_leaf(state, disk));
    overwritten.filter_map(|(_, disk)| newest_point(state, disk)?.origin).collect()
}

/// Whether a sync of this replica may commit the leaf. Its parent must be an anchor that no running sync copies.
pub(super) fn may_overwrite(state: &State, own: &Replica, merge: &Merge<'_>) -> bool {
    let mut is_anchor = false;
    for (replica, disk) in entries(state, merge.disk.id) {
        if disk.pending.is_some() && replica.pending_point().is_some() {
            return false;
        }
        if is_below_leaf(state, disk) {
            if replica.name != own.name && !can_keep_leaf(state, disk, merge) {
                return false;
            }
            is_anchor = true;
        }
    }
    is_anchor
}

/// Kept leaves repeat what a guest overwrites, so they must not fill its domain. Beyond the limits, an ordinary snapshot
/// gives each replica its own anchor again.
fn can_keep_leaf(state: &State, disk: &ReplicaDisk, merge: &Merge<'_>) -> bool {
    let (Some(leaves), Some(domain)) = (kept_leaves(state, disk), state.domain_of_disk(disk.source)) else {
        return false;
    };
    let bytes = leaves.iter().map(|leaf| leaf.row.allocated_bytes).fold(0, u64::saturating_add);
    let needed = bytes.saturating_add(merge.upper.allocated_bytes);
    leaves.len() < KEPT_LEAVES_MAX && bytes <= merge.upper.virtual_size / 2 && super::has_space(state, domain, needed)
}

/// Whether another replica has the source's snapshot in its list. The last one that has it deletes it.
pub(crate) fn is_listed_by_other(state: &State, own: &Replica, source: DiskId, snapshot: VolumeId) -> bool {
    let mut others = entries(state, source).filter(|(replica, _)| replica.name != own.name);
    state.meta.feature_level >= LEVEL_11 && others.any(|(_, disk)| disk.snapshots.contains(&snapshot))
}

/// The volume into which a sync is committing the source's leaf. It has no name meanwhile, but is no remnant.
pub(crate) fn renewed_volume(state: &State, source: DiskId) -> Option<VolumeId> {
    let txn = txn_of_disk(state, source)?;
    let is_renewal = state.meta.feature_level >= LEVEL_11 && matches!(txn.spec, Spec::RenewAnchors { .. });
    if is_renewal { Some(Merge::of_leaf(state, source)?.lower.id) } else { None }
}

/// A replica whose next copy reads a leaf from this garbage.
pub(super) fn keeping_replica<'s>(state: &'s State, garbage: &Garbage) -> Option<&'s Replica> {
    let keeps_leaf = |(replica, disk): &(&Replica, &ReplicaDisk)| {
        let Some(shared) = disk.shared_anchor.as_deref() else { return false };
        let Some(leaf) = shared.leaves.iter().find(|leaf| leaf.garbage == garbage.id) else { return false };
        let is_copying = disk.pending.is_some() && replica.pending_point().is_some();
        is_copying || (has_anchor(state, disk, shared, leaf) && may_stay(state, disk, garbage))
    };
    entries(state, garbage.leaf_of?).find(keeps_leaf).map(|(replica, _)| replica)
}

/// An anchor has no name during a commit, and after one that was aborted.
fn has_anchor(state: &State, disk: &ReplicaDisk, shared: &SharedAnchor, leaf: &KeptLeaf) -> bool {
    let parent = state.chain(disk.source).find(|row| Some(row.id) == leaf.row.parent);
    let is_unnamed =
        parent.is_some_and(|row| row.snapshot.is_none() && own_layer(state, disk.source, row.id).is_some());
    // The leaf's parent has left the chain if the anchor was merged into an older one.
    let is_renewed = state.meta.feature_level >= LEVEL_12 && renewed_volume(state, disk.source).is_some();
    is_unnamed || is_renewed || layers_up_to(state, disk.source, shared.snapshot).is_some()
}

/// A kept leaf must not hold up the detach of its domain, or a drain, and its placement must hold no other space.
fn may_stay(state: &State, disk: &ReplicaDisk, garbage: &Garbage) -> bool {
    let domain = garbage.place.domain;
    let is_active = state.domains.get(&domain).is_some_and(|row| row.state.is_active());
    let is_drained = !block::draining_extents(state, domain).is_empty();
    let is_in_the_way = garbage.is_given_up || pins_other_volumes(state, disk.source, garbage);
    is_active && !is_drained && !is_in_the_way && state.domain_of_disk(disk.source) == Some(domain)
}

/// The placement links the whole chain of its time, so it also keeps the volumes that a merge has removed since. The anchor
/// does not count, because syncs merge it, and each of them would cost another replica a comparison.
fn pins_other_volumes(state: &State, source: DiskId, garbage: &Garbage) -> bool {
    let (Some(disk), [below_anchor @ .., _anchor, _leaf]) = (state.disks.get(&source), garbage.volumes.as_slice())
    else {
        return false;
    };
    state.meta.feature_level >= LEVEL_12 && !disk.volumes.starts_with(below_anchor)
}
