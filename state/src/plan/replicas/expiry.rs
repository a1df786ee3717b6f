//! Finds the points that a replica's retention drops, and derives their merges.
//!
//! Each merge deletes one snapshot, so a point keeps its name until its data is gone. The merge verifies the layer above,
//! which becomes the oldest point that is left.
//!
//! A merge writes both layers again, and a mirror must then transfer them. So expired points wait, and are merged together.

use super::SPARE_LAYERS;
use super::has_space;
use super::health;
use crate::plan::replicas::locks::has_reader;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::damage::records_all_readings;
use crate::state::replicas::backs_up_vms;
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
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::values::retention::DAY_S;

/// Merging a large expired base rewrites the whole disk, so that happens only this often.
pub(crate) const BASE_MERGE_INTERVAL_MS: u64 = 7 * DAY_S * 1000;

/// The points that the retention drops, oldest first. Only those count whose synced disks are sound, so that it never drops
/// the newest of them, nor a damaged one.
#[must_use]
pub fn expired_points<'r>(state: &State, replica: &'r Replica) -> Vec<&'r Name> {
    let is_synced = |disk: &&ReplicaDisk| match disk.source_status {
        SourceStatus::Source | SourceStatus::Retired => true,
        SourceStatus::Missing => state.meta.feature_level >= LEVEL_11,
        SourceStatus::Dropped => false,
    };
    let synced: Vec<DiskId> = replica.disks.iter().filter(is_synced).filter_map(|disk| disk.target).collect();
    let counts = |point: &&Point| {
        let mut disks = replica.targets_of(point).into_iter().filter(|disk| synced.contains(disk));
        disks.all(|disk| health::is_sound_on(state, disk, point))
    };
    let sound: Vec<&Point> = replica.points.iter().filter(counts).collect();
    let times: Vec<u64> = sound.iter().map(|point| point.local_s).collect();
    let mut protected: Vec<&Name> = replica.policy.held.iter().collect();
    // The last backup of a disk may be its only copy. Only a sync finds that a disk has lost its files.
    let may_be_lost =
        |disk: &&ReplicaDisk| disk.is_wanted() && (backs_up_vms(state) || !state.disks.contains(&disk.source));
    for disk in replica.disks.iter().filter(may_be_lost).filter_map(|disk| disk.target) {
        let last = replica.points.iter().rfind(|point| health::is_sound_on(state, disk, point));
        protected.extend(last.map(|point| &point.name));
    }
    // So may the last backup of a VM's definition and firmware state.
    if let Some(vm) = replica.vm.filter(|vm| backs_up_vms(state) && !state.definitions.contains(vm)) {
        let version = |point: &Point| state.vm_versions.get(&(replica.created_by.uuid(), point.sync));
        let last = sound.iter().rfind(|point| version(point).is_some_and(|version| version.definition.id == vm));
        protected.extend(last.map(|point| &point.name));
    }
    // Later points of a damaged source may have the damage.
    for disk in replica.sources().filter(|_| records_all_readings(state)) {
        let Some(found_ms) = state.chain(disk.source).filter_map(|row| Some(row.fault()?.unix_ms)).min() else {
            continue;
        };
        protected.extend(sound.iter().rfind(|point| point.unix_ms < found_ms).map(|point| &point.name));
    }
    // The finding ends with the source, but the damage stays in those points.
    for disk in replica.disks.iter().filter(|disk| disk.is_wanted() && records_all_readings(state)) {
        protected.extend(health::best_point(state, &replica.points, disk).map(|point| &point.name));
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
    fn contains(&self, state: &State, row: &Volume) -> bool {
        let Some(Snapshot { name, origin: Some(_), .. }) = &row.snapshot else {
            return state.meta.feature_level >= LEVEL_11 && is_given_up(row);
        };
        self.points.contains(&name) || self.replica.point(name).is_none()
    }

    /// Whether no sync continues the disk, and it has no point that stays.
    fn contains_all_of(&self, state: &State, disk: DiskId) -> bool {
        let is_ended = |own: &ReplicaDisk| own.target == Some(disk) && !own.is_wanted();
        let mut snapshots = state.chain(disk).filter(|row| row.snapshot.is_some());
        let is_ended = self.replica.disks.iter().any(is_ended) || self.has_unneeded_top(state, disk);
        is_ended && snapshots.all(|row| self.contains(state, row))
    }

    /// Whether the chain ends with damage or with dropped points that no point needs. No merge removes a top layer.
    fn has_unneeded_top(&self, state: &State, disk: DiskId) -> bool {
        let mut top = state.chain(disk).skip(health::needed_layers(state, self.replica, disk));
        state.meta.feature_level >= LEVEL_11 && top.any(|row| row.snapshot.is_some() || health::is_damaged_file(row))
    }

    /// The newest layer that a point needs, if the chain is to end with it.
    fn last_needed(&self, state: &State, disk: DiskId) -> Option<VolumeId> {
        let needed = health::needed_layers(state, self.replica, disk);
        let is_sound = !state.chain(disk).take(needed).any(health::is_damaged_file);
        let last = state.chain(disk).nth(needed.checked_sub(1)?)?;
        (is_sound && self.has_unneeded_top(state, disk)).then_some(last.id)
    }
}

/// Whether the layer has lost its point to a merge that frees its clusters.
pub(crate) fn is_given_up(row: &Volume) -> bool {
    row.overwritten && row.snapshot.is_none()
}

/// Whether the operation removes only what the running task may remove.
pub(crate) fn permits(state: &State, replica: &Replica, spec: &Spec) -> bool {
    let Some(expired) = Expired::of(state, replica) else { return false };
    if let Spec::DeleteSnapshot { disk, volume, .. } = spec {
        // The layer above must be a snapshot, because the leaf stays empty.
        let has_successor = state.child_in_chain(*disk, *volume).is_some_and(|child| child.snapshot.is_some());
        has_successor && state.volumes.get(volume).is_some_and(|row| expired.contains(state, row))
    } else if let Spec::DeleteDisk { disk } = spec {
        expired.contains_all_of(state, *disk)
    } else if let Spec::RevertSnapshot { disk, volume, .. } = spec {
        expired.last_needed(state, *disk) == Some(*volume)
    } else {
        false
    }
}

pub(crate) fn is_merge_due(state: &State, replica: &Replica) -> bool {
    state.meta.clock_ms.saturating_sub(replica.merged_ms) >= BASE_MERGE_INTERVAL_MS
}

/// Whether a sync that has added its point leaves the expired ones for later. They wait on all disks or on none, because
/// a point ends with its first merge.
pub(crate) fn merges_wait(state: &State, replica: &Replica) -> bool {
    if state.meta.feature_level < LEVEL_11 || is_merge_due(state, replica) {
        return false;
    }
    let mut is_costly = false;
    let mut increment_bytes: u64 = 0;
    for disk in replica.sources().filter_map(|disk| disk.target) {
        let points = state.chain(disk).filter(|row| row.snapshot.is_some());
        let sizes: Vec<u64> = points.map(|row| row.allocated_bytes).collect();
        if state.chain(disk).count() as u64 >= CHAIN_MAX - SPARE_LAYERS {
            return false;
        }
        is_costly |= sizes.last().is_some_and(|newest| sizes.iter().any(|bytes| bytes / 2 > *newest));
        increment_bytes = sizes.into_iter().skip(1).fold(increment_bytes, u64::saturating_add);
    }
    // The backup of the cluster's state lacks the later holds, so the operator needs time to repeat them.
    let may_lack_holds = state.meta.restored.as_ref().is_some_and(|restored| replica.merged_ms <= restored.clock_ms);
    // A block domain has no mirrors, and each point takes one of its limited volumes.
    let spares_mirror = is_costly && block::layout(state, replica.domain).is_none();
    // The increments are merged while their copy and the next point still fit.
    (spares_mirror || may_lack_holds) && has_space(state, replica.domain, increment_bytes.saturating_mul(2))
}

/// Whether the volume is a base that is much larger than the layer above it.
pub(crate) fn is_large_base(state: &State, disk: DiskId, row: &Volume) -> bool {
    let child = state.child_in_chain(disk, row.id);
    row.parent.is_none() && child.is_some_and(|child| row.allocated_bytes / 2 > child.allocated_bytes)
}

/// Whether a sync leaves a large base for later, because its merge is not due or does not fit.
fn base_waits(state: &State, replica: &Replica, chain: &[&Volume]) -> bool {
    let is_due = is_merge_due(state, replica);
    let bytes = chain.iter().take(2).map(|row| row.allocated_bytes).fold(0, u64::saturating_add);
    let has_room = (chain.len() as u64) < CHAIN_MAX;
    has_room && !(is_due && state.check_space(replica.domain, bytes).is_ok())
}

/// A layer that can be merged into the one above it, and that one.
fn next_pair<'s>(state: &'s State, expired: &Expired<'_>, task: &ReplicaTask, disk: DiskId) -> Option<[&'s Volume; 2]> {
    let chain: Vec<&Volume> = state.chain(disk).take_while(|row| !health::is_unsound(row)).collect();
    let keeps_base = task.progress.expiry != Expiry::Prune && base_waits(state, expired.replica, &chain);
    let mut pairs = Vec::new();
    for pair in chain.windows(2).rev() {
        let &[lower, upper] = pair else { continue };
        let waits = keeps_base && is_large_base(state, disk, lower);
        if expired.contains(state, lower) && upper.snapshot.is_some() && !waits {
            pairs.push([lower, upper]);
        }
    }
    if state.meta.feature_level < LEVEL_11 {
        return pairs.first().copied();
    }
    // A merge links all files of the chain.
    if state.chain(disk).any(health::is_absent) {
        return None;
    }
    // With the smallest pair first, no data is rewritten often. The base is rewritten only once.
    pairs.into_iter().min_by_key(|[lower, upper]| {
        let is_begun = task.progress.in_place == Some([lower.id, upper.id]);
        (!is_begun, lower.parent.is_none(), lower.allocated_bytes.saturating_add(upper.allocated_bytes))
    })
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

/// The deletion of a chain ends all its points, so the next point must first be proven. After a retired chain, that point
/// begins the new one.
fn verify_before_deletion(state: &State, replica: &Replica, task: &ReplicaTask, disk: DiskId) -> Option<Spec> {
    let last = replica.points.iter().rposition(|point| replica.targets_of(point).contains(&disk))?;
    let next = replica.points.get(last + 1)?;
    replica.targets_of(next).into_iter().find_map(|other| {
        health::verification(task, other, state.snapshot_named(state.disks.get(&other)?, &next.name)?)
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
    let is_level_11 = state.meta.feature_level >= LEVEL_11;
    let is_unnamed = |row: &&Volume| row.snapshot.is_none() && !(is_level_11 && is_given_up(row));
    if let Some(disk) = targets().find(|disk| state.chain(*disk).filter(is_unnamed).count() > 1) {
        return Some(Spec::FlattenDisk { disk });
    }
    let expired = Expired::of(state, replica)?;
    let ended = targets().find(|disk| expired.contains_all_of(state, *disk));
    if is_level_11 && let Some(disk) = ended {
        return Some(verify_before_deletion(state, replica, task, disk).unwrap_or(Spec::DeleteDisk { disk }));
    }
    for disk in targets() {
        if let Some(volume) = expired.last_needed(state, disk) {
            return Some(Spec::RevertSnapshot { disk, volume, discard_newer: true });
        }
        let Some([lower, upper]) = next_pair(state, &expired, task, disk) else { continue };
        if state.is_used_beside(state.disks.get(&disk)?, upper.id) {
            // A linked clone has the file, so the replica first gets its own copy.
            return Some(Spec::FlattenDisk { disk });
        }
        let in_place = task.progress.in_place == Some([lower.id, upper.id]);
        let mut verification = verify_successors(state, replica, task, disk, lower);
        if in_place && task.progress.frees_merged {
            // This merge drops the lower file's point and digest before it reads anything.
            verification =
                verification.or_else(|| [upper, lower].iter().find_map(|row| health::verification(task, disk, row)));
        }
        return Some(verification.unwrap_or(Spec::DeleteSnapshot { disk, volume: lower.id, in_place }));
    }
    ended.map(|disk| Spec::DeleteDisk { disk })
}
