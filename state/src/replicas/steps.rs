//! Derives the next transaction of a replica's task.
//!
//! ```text
//! sync     snapshot the sources ─▶ verify due files ─▶ add the point ─▶ delete old anchors ─▶ merge expired points
//!                 └── failure ───────────────────────────────┴─────────────▲
//!          under a VM, the snapshot can replace the old anchors by active commits, and none is left to delete
//! removal  delete the replica's disks, unless it was promoted ─▶ delete the anchors
//! ```

use crate::plan::disk::commits::possible_commit;
use crate::plan::increments::copied_chain;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::plan::replicas::anchors;
use crate::plan::replicas::anchors::own_layer;
use crate::plan::replicas::derived_name;
use crate::plan::replicas::expiry;
use crate::plan::replicas::health;
use crate::plan::replicas::locks::has_reader;
use crate::plan::replicas::shared_anchors;
use crate::plan::replicas::spare_name;
use crate::runs::run_of_disk;
use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::gc::garbage::Garbage;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Method;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::TaskPhase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::values::retention::DAY_S;

/// A sync compares after this many increments or this much time, because nothing else would notice a missed change.
const INCREMENTS_MAX: u32 = 29;
const COMPARISON_INTERVAL_MS: u64 = 30 * DAY_S * 1000;

/// How long a task waits for the collection of a replaced placement.
const COLLECTION_WAIT_MS: u64 = 60_000;

/// The transaction that the task begins when it has none. `None` if the task is done.
#[must_use]
pub fn next_step(state: &State, replica: &Replica) -> Option<Spec> {
    let task = replica.task.as_ref()?;
    match replica.phase()? {
        TaskPhase::Snapshot(point) => snapshot_step(state, replica, task, point),
        TaskPhase::Copy(point) => {
            health::verify_step(state, replica, task).or_else(|| copy_step(state, replica, task, point))
        }
        TaskPhase::Cleanup => anchor_step(state, replica, task)
            .or_else(|| health::verify_step(state, replica, task))
            .or_else(|| expiry::merge_step(state, replica, task)),
        TaskPhase::Removal => removal_step(replica, task).or_else(|| anchor_step(state, replica, task)),
    }
}

/// Whether the next step should wait, because it needs the space of garbage that is being collected.
#[must_use]
pub fn awaits_collection(state: &State, replica: &Replica) -> bool {
    let is_short_of_space = replica.task.as_ref().is_some_and(|task| task.progress.is_short_of_space);
    let now_ms = state.meta.clock_ms;
    let is_awaited =
        |row: &Garbage| !is_needed(state, row, Threat::Deletion) && now_ms < row.due_ms + COLLECTION_WAIT_MS;
    let mut replaced = replica.disks.iter().flat_map(|disk| &disk.replaced).filter_map(|id| state.garbage.get(id));
    let is_own_awaited = |row: &Garbage| row.held.is_none() && now_ms < row.due_ms + COLLECTION_WAIT_MS;
    is_short_of_space && (replaced.any(is_own_awaited) || state.garbage_in(replica.domain).any(is_awaited))
}

/// Freezes the next disks that have the same writer.
fn snapshot_step(state: &State, replica: &Replica, task: &ReplicaTask, point: &Point) -> Option<Spec> {
    let writer = |disk: &DiskId| run_of_disk(state, *disk).map(|run| run.id);
    let mut disks: Vec<DiskId> =
        replica.sources().filter(|disk| disk.pending.is_none()).map(|disk| disk.source).collect();
    let first = writer(disks.first()?);
    disks.retain(|disk| writer(disk) == first);
    if task.repairs && first.is_none() {
        disks.truncate(1);
    }
    let name = derived_name(&replica.name, &point.name)?;
    let description =
        format!("The anchor of replica {}. Without it, the next sync reads the whole disk.", replica.name);
    if !task.progress.has_failed_commit && anchors::can_renew(state, replica, &disks) {
        let origins = shared_anchors::origins(state, &disks);
        return Some(Spec::RenewAnchors { replica: replica.name.clone(), disks, name, description, origins });
    }
    Some(match disks[..] {
        [disk] => Spec::CreateSnapshot { disk, name, description },
        _ => Spec::SnapshotDisks { disks, name, description, vm: None },
    })
}

/// Limits the copy to the changes since the newest point, if the source still tells them.
fn with_known_changes(state: &State, disk: &ReplicaDisk, copy: PointCopy) -> PointCopy {
    let Some(kept_leaves) = shared_anchors::kept_leaves(state, disk).map(<[_]>::to_vec) else { return copy };
    if let Some(anchor) = anchors::intact_anchor(state, disk) {
        return PointCopy { since: Some(anchor), kept_leaves, ..copy };
    }
    let Some(leaf) = anchors::committed_leaf(state, disk) else { return copy };
    let committed_leaf = Some(Box::new(leaf.clone()));
    let from_leaf = PointCopy { since: Some(leaf.since), committed_leaf, kept_leaves, ..copy.clone() };
    if copied_chain(state, &from_leaf).is_some() { from_leaf } else { copy }
}

/// Changes the copy of a disk whose chain has a damaged file. `None` if a new chain can get no name.
fn with_repair(state: &State, replica: &Replica, disk: &ReplicaDisk, copy: PointCopy) -> Option<PointCopy> {
    let is_level_11 = state.meta.feature_level >= LEVEL_11;
    let target = disk.target?;
    if health::needs_new_chain(state, replica, target) {
        return Some(PointCopy { target: None, name: spare_name(state, replica, disk, "new")?, ..copy });
    }
    Some(PointCopy { sound_layers: health::first_damaged(state, target), drops_no_point: is_level_11, ..copy })
}

/// Whether the next point of this disk cannot simply extend its chain.
fn needs_repair(state: &State, replica: &Replica, disk: &ReplicaDisk) -> bool {
    let is_broken = |id| health::first_damaged(state, id).is_some() || health::needs_new_chain(state, replica, id);
    state.meta.feature_level >= LEVEL_10 && disk.target.is_some_and(is_broken)
}

fn copy_step(state: &State, replica: &Replica, task: &ReplicaTask, point: &Point) -> Option<Spec> {
    let must_compare =
        replica.must_compare.or((replica.epoch != state.meta.epoch).then_some(Comparison::ClusterRestored));
    let mut copies = Vec::new();
    for disk in replica.sources() {
        let copy = PointCopy {
            source: disk.source,
            snapshot: disk.pending?,
            since: None,
            target: disk.target,
            name: derived_name(&replica.name, &disk.name)?,
            sound_layers: None,
            committed_leaf: None,
            kept_leaves: Vec::new(),
            drops_no_point: false,
            has_no_estimate: state.meta.feature_level >= LEVEL_11 && task.progress.is_short_of_space,
        };
        copies.push(if needs_repair(state, replica, disk) {
            with_repair(state, replica, disk, copy)?
        } else if must_compare.is_none() {
            with_known_changes(state, disk, copy)
        } else {
            copy
        });
    }
    let point = Point { method: method_of(state, replica, point, &copies, must_compare), ..point.clone() };
    Some(Spec::AddPoint { replica: replica.name.clone(), domain: replica.domain, point, copies })
}

fn method_of(
    state: &State,
    replica: &Replica,
    point: &Point,
    copies: &[PointCopy],
    must_compare: Option<Comparison>,
) -> Method {
    let is_level_10 = state.meta.feature_level >= LEVEL_10;
    // The first copy of a new disk needs no anchor.
    let lacks_anchor = |copy: &PointCopy| copy.since.is_none() && (copy.target.is_some() || !is_level_10);
    let is_periodic = replica.increments >= INCREMENTS_MAX
        || state.meta.clock_ms.saturating_sub(replica.compared_ms) >= COMPARISON_INTERVAL_MS;
    if replica.sources().any(|disk| needs_repair(state, replica, disk)) {
        Method::Comparison(Comparison::Repair)
    } else if copies.iter().all(|copy| copy.target.is_none()) {
        Method::Full
    } else if let Some(reason) = must_compare {
        Method::Comparison(reason)
    } else if copies.iter().any(lacks_anchor) {
        Method::Comparison(if replica.policy.anchor { Comparison::AnchorGone } else { Comparison::NoAnchor })
    } else if is_periodic && point.method == Method::Increment {
        Method::Comparison(Comparison::Periodic)
    } else {
        point.method
    }
}

fn removal_step(replica: &Replica, task: &ReplicaTask) -> Option<Spec> {
    replica.targets().find(|disk| !task.skipped.contains(disk)).map(|disk| Spec::DeleteDisk { disk })
}

/// Deletes the newest of a source's old anchors.
fn anchor_step(state: &State, replica: &Replica, task: &ReplicaTask) -> Option<Spec> {
    for disk in replica.disks.iter().filter(|disk| !task.skipped.contains(&disk.source)) {
        if !replica.is_removed && has_reader(state, disk.source) {
            continue;
        }
        let keeps_anchor = keeps_anchor(replica, task, disk);
        let anchor = if keeps_anchor { anchors::anchor(state, disk) } else { None };
        // Without a VM or a commit, deleting the lowest snapshot would rewrite the whole disk. That waits until the VM runs.
        let keeps_lowest = keeps_anchor && run_of_disk(state, disk.source).is_none();
        let is_old = |id: &&VolumeId| match own_layer(state, disk.source, **id) {
            None => false,
            Some(_) if shared_anchors::renewed_volume(state, disk.source) == Some(**id) => false,
            Some(_) if shared_anchors::is_listed_by_other(state, replica, disk.source, **id) => false,
            Some(0) if keeps_lowest && !can_commit_into_base(state, disk.source) => false,
            Some(_) => Some(**id) != anchor,
        };
        if let Some(volume) = disk.snapshots.iter().rfind(is_old) {
            return Some(Spec::DeleteSnapshot { disk: disk.source, volume: *volume, in_place: false });
        }
    }
    None
}

pub(crate) fn keeps_anchor(replica: &Replica, task: &ReplicaTask, disk: &ReplicaDisk) -> bool {
    let is_synced = !replica.is_removed && disk.is_wanted();
    is_synced && replica.policy.anchor && !task.progress.unanchored.contains(&disk.source)
}

fn can_commit_into_base(state: &State, disk: DiskId) -> bool {
    state.chain(disk).next().is_some_and(|base| possible_commit(state, disk, base.id).is_some())
}

/// Whether the transaction is a sync's deletion of a stopped disk's lowest snapshot. It must commit or leave the snapshot,
/// or each sync would copy the whole disk.
pub(crate) fn must_not_copy(state: &State, txn: &Txn) -> bool {
    let Spec::DeleteSnapshot { disk, volume, .. } = txn.spec else { return false };
    let is_lowest = state.chain(disk).next().is_some_and(|base| base.id == volume);
    if state.meta.feature_level < LEVEL_10 || txn.live().is_some() || !is_lowest {
        return false;
    }
    replicas_of(state, disk).any(|replica| {
        let Some(task) = replica.task.as_ref().filter(|task| task.step == Some(txn.id)) else { return false };
        replica.disks.iter().any(|own| own.source == disk && keeps_anchor(replica, task, own))
    })
}
