//! Finds the points that a replica's retention drops, and derives their merges.
//!
//! Each merge deletes one snapshot, so a point keeps its name until its data is gone. The merge verifies the layer above,
//! which becomes the oldest point that is left.

use super::health;
use crate::plan::replicas::locks::has_reader;
use crate::state::State;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CHAIN_MAX;
use crate::tables::replicas::Expiry;
use crate::tables::replicas::Point;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::SourceStatus;
use crate::tables::txn::Spec;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::values::retention::DAY_S;

/// Merging a large expired base rewrites the whole disk, so that happens only this often.
pub(crate) const BASE_MERGE_INTERVAL_MS: u64 = 7 * DAY_S * 1000;

/// The points that the retention drops, oldest first. Only those count whose synced disks are sound, so that it never drops
/// the newest of them.
#[must_use]
pub fn expired_points<'r>(state: &State, replica: &'r Replica) -> Vec<&'r Name> {
    let synced: Vec<DiskId> = replica.sources().filter_map(|disk| disk.target).collect();
    let counts = |point: &&Point| {
        let mut disks = replica.targets_of(point).into_iter().filter(|disk| synced.contains(disk));
        disks.all(|disk| health::is_sound_on(state, disk, point))
    };
    let sound: Vec<&Point> = replica.points.iter().filter(counts).collect();
    let times: Vec<u64> = sound.iter().map(|point| point.local_s).collect();
    let mut protected: Vec<&Name> = replica.policy.held.iter().collect();
    // The last backup of a deleted disk may be its only copy.
    let is_deleted =
        |disk: &&ReplicaDisk| disk.source_status != SourceStatus::Dropped && !state.disks.contains(&disk.source);
    for disk in replica.disks.iter().filter(is_deleted).filter_map(|disk| disk.target) {
        let last = replica.points.iter().rfind(|point| health::is_sound_on(state, disk, point));
        protected.extend(last.map(|point| &point.name));
    }
    let mut expired = Vec::new();
    for (point, is_kept) in sound.into_iter().zip(replica.policy.keep.select(&times)) {
        if !is_kept && !protected.contains(&&point.name) {
            expired.push(&point.name);
        }
    }
    expired
}

/// Decides which layers the running task may remove.
struct Expired<'s> {
    replica: &'s Replica,
    points: Vec<&'s Name>,
}

impl<'s> Expired<'s> {
    /// `None` if nothing may be removed. Until a repair, only an operator's prune removes anything.
    fn of(state: &State, replica: &'s Replica) -> Option<Self> {
        let expiry = replica.task.as_ref()?.progress.expiry;
        let is_stopped = expiry == Expiry::Off || (expiry != Expiry::Prune && health::awaits_repair(state, replica));
        (!is_stopped).then(|| Self { replica, points: expired_points(state, replica) })
    }

    /// A layer of a point that another disk has lost counts too. The snapshots that a recovery has named have no origin.
    fn contains(&self, row: &Volume) -> bool {
        let Some(Snapshot { name, origin: Some(_), .. }) = &row.snapshot else { return false };
        self.points.contains(&name) || self.replica.point(name).is_none()
    }

    /// Whether the disk is no longer synced, and has no point that stays.
    fn contains_all_of(&self, state: &State, disk: DiskId) -> bool {
        let is_dropped = |own: &ReplicaDisk| own.target == Some(disk) && own.source_status == SourceStatus::Dropped;
        let mut snapshots = state.chain(disk).filter(|row| row.snapshot.is_some());
        self.replica.disks.iter().any(is_dropped) && snapshots.all(|row| self.contains(row))
    }
}

/// Whether the operation removes only what the running task may remove.
pub(crate) fn permits(state: &State, replica: &Replica, spec: &Spec) -> bool {
    if let Spec::DeleteSnapshot { disk, volume, .. } = spec {
        // The layer above must be a snapshot, because the leaf stays empty.
        let has_successor = state.child_in_chain(*disk, *volume).is_some_and(|child| child.snapshot.is_some());
        let layer = Expired::of(state, replica).zip(state.volumes.get(volume));
        has_successor && layer.is_some_and(|(expired, row)| expired.contains(row))
    } else if let Spec::DeleteDisk { disk } = spec {
        Expired::of(state, replica).is_some_and(|expired| expired.contains_all_of(state, *disk))
    } else {
        false
    }
}

/// Whether the volume is a base that is much larger than the layer above it.
pub(crate) fn is_large_base(state: &State, disk: DiskId, row: &Volume) -> bool {
    let child = state.child_in_chain(disk, row.id);
    row.parent.is_none() && child.is_some_and(|child| row.allocated_bytes / 2 > child.allocated_bytes)
}

/// Whether a sync leaves a large base for later, because its merge is not due or does not fit.
fn base_waits(state: &State, replica: &Replica, chain: &[&Volume]) -> bool {
    let is_due = state.meta.clock_ms.saturating_sub(replica.merged_ms) >= BASE_MERGE_INTERVAL_MS;
    let bytes = chain.iter().take(2).map(|row| row.allocated_bytes).fold(0, u64::saturating_add);
    let has_room = (chain.len() as u64) < CHAIN_MAX;
    has_room && !(is_due && state.check_space(replica.domain, bytes).is_ok())
}

/// The newest layer that can be merged into the one above it, and that one. In this order the base is rewritten only once.
fn next_pair<'s>(state: &'s State, expired: &Expired<'_>, task: &ReplicaTask, disk: DiskId) -> Option<[&'s Volume; 2]> {
    let chain: Vec<&Volume> = state.chain(disk).take_while(|row| !health::is_unsound(row)).collect();
    let keeps_base = task.progress.expiry != Expiry::Prune && base_waits(state, expired.replica, &chain);
    for pair in chain.windows(2).rev() {
        let &[lower, upper] = pair else { continue };
        let waits = keeps_base && is_large_base(state, disk, lower);
        if expired.contains(lower) && upper.snapshot.is_some() && !waits {
            return Some([lower, upper]);
        }
    }
    None
}

/// The point ends with its first merge, so its successor must first be proven on its other disks.
fn verify_successors(
    state: &State,
    replica: &Replica,
    task: &ReplicaTask,
    disk: DiskId,
    lower: &Volume,
) -> Option<Spec> {
    let point = replica.point(&lower.snapshot.as_ref()?.name)?;
    let mut others = replica.targets_of(point).into_iter().filter(|other| *other != disk);
    others.find_map(|other| {
        let layer = state.snapshot_named(state.disks.get(&other)?, &point.name)?;
        health::verification(task, other, state.child_in_chain(other, layer.id)?)
    })
}

pub(crate) fn merge_step(state: &State, replica: &Replica, task: &ReplicaTask) -> Option<Spec> {
    if let Some((disk, volume)) = task.progress.rewritten {
        return Some(Spec::AcceptVolume { disk, volume });
    }
    if replica.targets().any(|disk| has_reader(state, disk)) {
        return None;
    }
    let targets = || replica.targets().filter(|disk| !task.skipped.contains(disk));
    // Below level 10, a point's name was removed first.
    let has_unnamed = |disk: &DiskId| state.chain(*disk).filter(|row| row.snapshot.is_none()).count() > 1;
    if let Some(disk) = targets().find(has_unnamed) {
        return Some(Spec::FlattenDisk { disk });
    }
    let expired = Expired::of(state, replica)?;
    for disk in targets() {
        let Some([lower, upper]) = next_pair(state, &expired, task, disk) else { continue };
        if state.is_used_beside(state.disks.get(&disk)?, upper.id) {
            // A linked clone has the file, so the replica first gets its own copy.
            return Some(Spec::FlattenDisk { disk });
        }
        let in_place = task.progress.in_place == Some([lower.id, upper.id]);
        let merge = Spec::DeleteSnapshot { disk, volume: lower.id, in_place };
        return Some(verify_successors(state, replica, task, disk, lower).unwrap_or(merge));
    }
    targets().find(|disk| expired.contains_all_of(state, *disk)).map(|disk| Spec::DeleteDisk { disk })
}
