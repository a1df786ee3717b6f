//! Finds the anchors of a replica's sources, and decides whether a sync renews them by active commits.
//!
//! ```text
//!  before      anchor ◄─ leaf
//!  committed   anchor + leaf ◄─ new leaf      the old leaf stays in the replaced placement, and is the increment
//!  aborted     unnamed volume ◄─ leaf         the leaf is still the increment, while its QEMU lives
//! ```

use crate::plan::Plan;
use crate::plan::increments::base_of;
use crate::plan::increments::layers_up_to;
use crate::plan::replicas::known_replica;
use crate::plan::replicas::locks::has_reader;
use crate::plan::replicas::shared_anchors;
use crate::plan::replicas::shared_anchors::kept_leaves;
use crate::plan::replicas::shared_anchors::shared_anchor;
use crate::plan::vm::live::plan_snapshot_disks;
use crate::plan::vm::live_merge::Merge;
use crate::runs::qemu::avoids_active_commit;
use crate::runs::run_of_disk;
use crate::state::State;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::gc::garbage::Garbage;
use crate::tables::replicas::CommittedLeaf;
use crate::tables::replicas::LeafPlace;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use sdm_proto::failpoint;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// The snapshot of the disk's newest point, on its target.
pub(crate) fn newest_point<'s>(state: &'s State, disk: &ReplicaDisk) -> Option<&'s Snapshot> {
    base_of(state, state.disks.get(&disk.target?)?)?.snapshot.as_ref()
}

/// The source's snapshot above which it has all changes since the newest point, apart from those in kept leaves.
pub(crate) fn intact_anchor(state: &State, disk: &ReplicaDisk) -> Option<VolumeId> {
    let newest = newest_point(state, disk)?;
    if failpoint::skips("plant.base-by-name") {
        let is_named =
            |row: &&Volume| row.snapshot.as_ref().is_some_and(|own| own.name.as_str().ends_with(newest.name.as_str()));
        return state.chain(disk.source).find(is_named)?.snapshot_id();
    }
    kept_leaves(state, disk)?;
    let anchor = shared_anchor(state, disk).map(|shared| shared.snapshot).or(newest.origin)?;
    layers_up_to(state, disk.source, anchor).map(|_| anchor)
}

/// The committed leaf that has the changes since the newest point.
pub(crate) fn committed_leaf<'d>(state: &State, disk: &'d ReplicaDisk) -> Option<&'d CommittedLeaf> {
    let origin = newest_point(state, disk)?.origin?;
    let leaf = disk.committed_leaf.as_deref().filter(|leaf| leaf.since == origin)?;
    kept_leaves(state, disk)?;
    match leaf.place {
        // A commit also copies writes that the leaf's tables have only in QEMU's cache. If that QEMU dies before a flush,
        // the guest reads them from the anchor, and the leaf does not show them.
        LeafPlace::Chain { side } if writing_side(state, disk.source) != Some(side) => None,
        LeafPlace::Chain { .. } | LeafPlace::Garbage(_) => Some(leaf),
    }
}

/// The token that stands for the QEMU process that writes the disk.
pub(crate) fn writing_side(state: &State, disk: DiskId) -> Option<Token> {
    Some(run_of_disk(state, disk)?.sides.first()?.token)
}

/// The number of volumes below a leaf whose commit was aborted. `None` once a merge has separated it from its parent.
pub(crate) fn base_layers(state: &State, disk: DiskId, leaf: &CommittedLeaf) -> Option<usize> {
    state.chain(disk).position(|row| row.id == leaf.row.id && row.parent == leaf.row.parent)
}

/// The layer above which the source has all changes since the newest point. It is the anchor, or the unnamed volume that
/// an aborted commit has left of it.
pub(crate) fn anchor(state: &State, disk: &ReplicaDisk) -> Option<VolumeId> {
    intact_anchor(state, disk).or_else(|| {
        let leaf = committed_leaf(state, disk)?;
        base_layers(state, disk.source, leaf)?;
        leaf.row.parent
    })
}

/// The position of a snapshot that the replica has created, or of the layer that its aborted deletion has left.
pub(crate) fn own_layer(state: &State, disk: DiskId, id: VolumeId) -> Option<usize> {
    let frozen = state.disks.get(&disk)?.volumes.len().saturating_sub(1);
    let is_remnant = |row: &Volume| row.id == id && row.overwritten && row.snapshot.is_none();
    state.chain(disk).take(frozen).position(|row| row.snapshot_id() == Some(id) || is_remnant(row))
}

/// Whether the sync can renew the anchors of these disks, which have one writer.
pub(crate) fn can_renew(state: &State, replica: &Replica, disks: &[DiskId]) -> bool {
    let host = disks.first().and_then(|disk| state.workers.get(&run_of_disk(state, *disk)?.worker()));
    if state.meta.feature_level < LEVEL_10 || !host.is_some_and(|worker| worker.supports(LEVEL_10)) {
        return false;
    }
    // After a failed copy the old leaves are gone, and the next sync must compare. An ordinary snapshot keeps the anchor.
    if state.check_reachable(replica.domain).is_err() || replica.sync_error.is_some() {
        return false;
    }
    let mut sources = replica.sources().filter(|disk| disks.contains(&disk.source));
    sources.all(|disk| can_commit_leaf(state, replica, disk))
}

/// Whether the disk's anchor is the parent of its source's leaf.
pub(super) fn is_below_leaf(state: &State, disk: &ReplicaDisk) -> bool {
    let Some(merge) = Merge::of_leaf(state, disk.source) else { return false };
    let position = anchor(state, disk).and_then(|id| own_layer(state, disk.source, id));
    position.and_then(|at| merge.disk.volumes.get(at)) == Some(&merge.lower.id)
}

fn can_commit_leaf(state: &State, replica: &Replica, disk: &ReplicaDisk) -> bool {
    let Some(merge) = Merge::of_leaf(state, disk.source) else { return false };
    let has_same_size = merge.lower.virtual_size == merge.upper.virtual_size;
    let is_allowed = if state.meta.feature_level >= LEVEL_11 {
        // The commit of several leaves gets no new extents, so an anchor in a block domain cannot grow in it.
        let can_grow = merge.keeps_size() && state.domain_of(merge.disk).is_some_and(|domain| domain.block.is_none());
        (has_same_size || can_grow) && shared_anchors::may_overwrite(state, replica, &merge)
    } else {
        has_same_size && is_below_leaf(state, disk)
    };
    let is_safe = !avoids_active_commit(state, disk.source) && merge.check(state, "").is_ok();
    is_allowed && is_safe && !has_reader(state, disk.source)
}

pub(in crate::plan) fn plan_renewal(
    state: &State,
    replica: &Name,
    disks: &[DiskId],
    origins: &[VolumeId],
    name: &Name,
    description: &str,
) -> Result<Plan, Refusal> {
    // A user's snapshot can come between while the transaction waits for its locks, and a commit would destroy it.
    if !can_renew(state, known_replica(state, replica)?, disks) || shared_anchors::origins(state, disks) != origins {
        let message = format!("the anchors of replica {replica} can no longer be renewed by a commit");
        return Err(Refusal::new(Class::Precondition, Reason::ChangedWhileWaiting, message));
    }
    let plan = plan_snapshot_disks(state, disks, name, description)?;
    Ok(Plan { summary: format!("replace the anchors of replica {replica} by snapshot {name}"), ..plan })
}

/// The replica whose sync has yet to copy a leaf from this garbage.
#[must_use]
pub fn reading_replica<'s>(state: &'s State, garbage: &Garbage) -> Option<&'s Replica> {
    let has_committed_it = |replica: &&Replica| {
        let mut leaves = replica.disks.iter().filter_map(|disk| disk.committed_leaf.as_ref());
        leaves.any(|leaf| leaf.place == LeafPlace::Garbage(garbage.id))
    };
    let own = garbage.reader.as_ref().and_then(|name| state.replicas.get(name));
    own.filter(has_committed_it).or_else(|| shared_anchors::keeping_replica(state, garbage))
}

#[must_use]
pub fn is_read_by_sync(state: &State, garbage: &Garbage) -> bool {
    reading_replica(state, garbage).is_some()
}
