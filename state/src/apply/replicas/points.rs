//! Records a new point, and retires the damaged chains that it replaces.

use super::level9;
use super::renewals;
use super::sources;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::plan::replicas::expiry;
use crate::plan::replicas::spare_name;
use crate::state::State;
use crate::tables::gc::proof::Proof;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Expiry;
use crate::tables::replicas::Method;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::SourceStatus;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;

pub(super) fn add_point(
    state: &mut State,
    replica: &mut Replica,
    task: &mut ReplicaTask,
    point: &Point,
    copies: &[PointCopy],
) {
    task.point = None;
    let is_level_10 = state.meta.feature_level >= LEVEL_10;
    if is_level_10 {
        sources::record_point_disks(replica);
    }
    let retired = retire_chains(replica, copies);
    let mut targets = Vec::new();
    let mut repaired = Vec::new();
    for disk in replica.disks.iter_mut().filter(|disk| !disk.is_retired()) {
        let Some(copy) = copies.iter().find(|copy| copy.source == disk.source) else { continue };
        disk.committed_leaf = None;
        disk.shared_anchor = None;
        disk.is_new_source = false;
        disk.target = copy.target.or_else(|| state.disk_named(&copy.name).map(|row| row.id));
        disk.format = sources::own_base(state, disk.source).map_or(disk.format, |base| base.format);
        targets.extend(disk.target);
        let is_repair = copy.sound_layers.is_some();
        if is_repair && let Some(target) = disk.target {
            repaired.push((target, disk.name.clone()));
        }
    }
    for (target, name) in repaired {
        remove_lost_disk(state, replica, target, &name);
    }
    for old in retired {
        hand_over_name(state, replica, &old);
        replica.disks.push(old);
    }
    replica.increments += 1;
    if point.method != Method::Increment {
        replica.increments = 0;
        replica.compared_ms = state.meta.clock_ms;
        replica.diverged &= replica.must_compare == Some(Comparison::Diverged);
    }
    replica.must_compare = None;
    replica.epoch = state.meta.epoch;
    replica.sync_error = None;
    if is_level_10 {
        let damaged_sources = damaged_sources(state, replica, copies);
        replica.points.push(Point { disks: targets, damaged_sources, ..point.clone() });
        renewals::hold_sound_point(state, replica, task, &point.name, copies);
        renewals::report_lost_writes(state, task, copies);
        remove_merged_points(state, replica);
        if !expiry::merges_wait(state, replica) {
            task.progress.expiry = Expiry::AfterSync;
        }
    } else {
        replica.points.push(point.clone());
        level9::expire_points(state, replica);
    }
}

/// The point keeps this list, because a restore replaces the damaged disk, and its findings end with that disk.
fn damaged_sources(state: &State, replica: &Replica, copies: &[PointCopy]) -> Vec<Name> {
    let mut names = Vec::new();
    for disk in replica.current_disks() {
        let is_copied = copies.iter().any(|copy| copy.source == disk.source);
        let mut faults = state.chain(disk.source).filter_map(|row| row.fault());
        if is_copied && faults.any(|fault| fault.is_unverifiable) {
            names.push(disk.name.clone());
        }
    }
    names
}

/// Returns a retired entry for each chain that a new one replaces.
fn retire_chains(replica: &mut Replica, copies: &[PointCopy]) -> Vec<ReplicaDisk> {
    let starts_chain =
        |disk: &ReplicaDisk| copies.iter().any(|copy| copy.source == disk.source && copy.target.is_none());
    let mut retired = Vec::new();
    for disk in replica.current_disks_mut().filter(|disk| disk.target.is_some() && starts_chain(disk)) {
        retired.push(ReplicaDisk {
            source_status: SourceStatus::Retired,
            replaced: std::mem::take(&mut disk.replaced),
            snapshots: Vec::new(),
            pending: None,
            committed_leaf: None,
            shared_anchor: None,
            successor: None,
            ..disk.clone()
        });
    }
    retired
}

/// Gives the new chain the name of the retired one, because scripts find the newest point under that name.
fn hand_over_name(state: &mut State, replica: &Replica, retired: &ReplicaDisk) {
    let current = replica.current_disks().find(|disk| disk.source == retired.source);
    let row = |disk: Option<&ReplicaDisk>| state.disks.get(&disk?.target?).cloned();
    let (Some(mut old), Some(mut new)) = (row(Some(retired)), row(current)) else { return };
    let Some(spare) = spare_name(state, replica, retired, "old") else { return };
    new.rename(old.name.clone());
    old.rename(spare);
    let placement = new.placement;
    // The old chain may be absent, so its metadata keeps its name.
    state.put_disk(old);
    state.put_disk(new);
    state.want_projection(placement);
}

fn has_snapshot(state: &State, disk: DiskId, name: &Name) -> bool {
    state.disks.get(&disk).is_some_and(|disk| state.snapshot_named(disk, name).is_some())
}

/// Removes a repaired disk from the points that it has lost. They keep their other disks.
fn remove_lost_disk(state: &mut State, replica: &mut Replica, target: DiskId, name: &Name) {
    for point in &mut replica.points {
        if point.disks.contains(&target) && !has_snapshot(state, target, &point.name) {
            point.disks.retain(|disk| *disk != target);
            point.missing.push(name.clone());
        }
    }
    retire(state, Retired::Points(replica, &|point| point.disks.is_empty()), Proof::Gone);
}

/// Removes the points that one of their disks no longer has. The backup of a restored cluster can name such points too.
pub(super) fn remove_merged_points(state: &mut State, replica: &mut Replica) {
    let is_merged =
        |state: &State, point: &Point, disk| point.disks.contains(&disk) && !has_snapshot(state, disk, &point.name);
    retire(state, Retired::PointDisks(replica, &is_merged), Proof::Expired);
    replica.policy.held.retain(|name| replica.points.iter().any(|point| point.name == *name));
}
