//! Finds a replica's damaged files, its sound points, and the files that are due for verification.

use crate::shared_storage::confirmation::is_unconfirmed;
use crate::state::State;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CHAIN_MAX;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::Point;
use crate::tables::replicas::Policy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::ReplicaTask;
use crate::tables::txn::Spec;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn is_suspect(row: &Volume) -> bool {
    row.check.as_ref().is_some_and(|check| matches!(check.result, CheckResult::Suspect(_)))
}

pub(in crate::plan) fn is_damaged_file(row: &Volume) -> bool {
    let is_marked = row.illegal_mark.as_ref().is_some_and(|mark| match mark.reason {
        IllegalReason::Missing => true,
        IllegalReason::Superseded => false,
        // An operator marks a file that the storage cannot read. The restore of a cluster marks unchecked ones, without a name.
        IllegalReason::Other(_) => !mark.by.is_empty(),
    });
    is_marked || row.is_found_damaged()
}

/// Whether sdm has barred the file because its LUN or its records are lost. No verification can read it.
fn lacks_records(state: &State, row: &Volume) -> bool {
    let mark = row.illegal_mark.as_ref().filter(|mark| mark.by.is_empty());
    state.meta.feature_level >= LEVEL_11
        && mark.is_some_and(|mark| matches!(mark.reason, IllegalReason::Other(_)))
        && is_damaged_file(row)
}

pub(super) fn is_absent(row: &Volume) -> bool {
    row.check.as_ref().is_some_and(|check| matches!(check.result, CheckResult::Absent(_)))
}

/// Whether a check has missed a stable name of the file's placement.
#[must_use]
pub fn is_unnamed(row: &Volume) -> bool {
    row.check.as_ref().is_some_and(|check| check.result == CheckResult::Unnamed)
}

pub(crate) fn is_unsound(row: &Volume) -> bool {
    is_suspect(row) || is_damaged_file(row)
}

/// The position of the lowest damaged file in the chain of a replica's disk.
pub(crate) fn first_damaged(state: &State, disk: DiskId) -> Option<usize> {
    state.chain(disk).position(is_damaged_file)
}

/// Whether the layer ends a point that was dropped or merged. The snapshots that a recovery has named have no origin.
pub(crate) fn is_unlisted(replica: &Replica, row: &Volume) -> bool {
    let Some(Snapshot { name, origin: Some(_), .. }) = &row.snapshot else { return false };
    replica.point(name).is_none() && replica.pending_point().is_none_or(|point| point.name != *name)
}

/// Whether a sync has added the layer after the backup from which the cluster was restored. It is no point, and never expires.
#[must_use]
pub fn is_recovered(replica: &Replica, row: &Volume) -> bool {
    let Some(Snapshot { name, origin: None, .. }) = &row.snapshot else { return false };
    replica.point(name).is_none() && replica.pending_point().is_none_or(|point| point.name != *name)
}

/// Whether a disk of the newest point has later data, which the catalog has in no point.
#[must_use]
pub fn has_newer_data(state: &State, replica: &Replica) -> bool {
    let targets = replica.points.last().into_iter().flat_map(|point| replica.targets_of(point));
    let mut tops = targets.filter_map(|disk| state.chain(disk).filter(|row| row.snapshot.is_some()).last());
    tops.any(|row| is_recovered(replica, row))
}

/// How many of the disk's volumes its points need.
pub(super) fn needed_layers(state: &State, replica: &Replica, disk: DiskId) -> usize {
    let chain: Vec<&Volume> = state.chain(disk).collect();
    chain.iter().rposition(|row| row.snapshot.is_some() && !is_unlisted(replica, row)).map_or(0, |top| top + 1)
}

/// Whether a sync must leave the disk's chain as it is, and start a new one. A point needs a damaged file of it, or it is
/// full and has points that damage on another disk keeps from expiring.
pub(crate) fn needs_new_chain(state: &State, replica: &Replica, disk: DiskId) -> bool {
    if state.meta.feature_level < LEVEL_11 {
        return false;
    }
    let is_kept = |point: &Point| replica.targets_of(point).contains(&disk) && is_known_damaged(state, replica, point);
    let is_blocked = state.chain(disk).count() as u64 >= CHAIN_MAX && replica.points.iter().any(is_kept);
    is_blocked || first_damaged(state, disk).is_some_and(|position| position < needed_layers(state, replica, disk))
}

/// The files that are damaged, or that a failed read has made suspect.
pub fn unsound_files<'s>(state: &'s State, replica: &'s Replica) -> impl Iterator<Item = &'s Volume> {
    replica.targets().flat_map(|disk| state.chain(disk)).filter(|row| is_unsound(row))
}

#[must_use]
pub fn is_damaged(state: &State, replica: &Replica) -> bool {
    unsound_files(state, replica).next().is_some()
}

/// Whether a disk that syncs still copy has damage. No sync can repair the other disks.
pub(super) fn awaits_repair(state: &State, replica: &Replica) -> bool {
    replica.sources().filter_map(|disk| disk.target).flat_map(|disk| state.chain(disk)).any(is_unsound)
}

/// Whether no file of this disk that the point needs is known or suspected to be damaged.
pub(super) fn is_sound_on(state: &State, disk: DiskId, point: &Point) -> bool {
    let is_top = |row: &Volume| row.snapshot.as_ref().is_some_and(|snapshot| snapshot.name == point.name);
    state.chain(disk).take_while(|row| !is_unsound(row)).any(is_top)
}

#[must_use]
pub fn is_sound(state: &State, replica: &Replica, point: &Point) -> bool {
    replica.targets_of(point).into_iter().all(|disk| is_sound_on(state, disk, point))
}

/// Whether the point needs a file that is damaged, and not only suspect.
pub(super) fn is_known_damaged(state: &State, replica: &Replica, point: &Point) -> bool {
    let is_top = |row: &Volume| row.snapshot.as_ref().is_some_and(|snapshot| snapshot.name == point.name);
    let mut disks = replica.targets_of(point).into_iter();
    disks.any(|disk| !state.chain(disk).take_while(|row| !is_damaged_file(row)).any(is_top))
}

#[must_use]
pub fn newest_sound_point<'r>(state: &State, replica: &'r Replica) -> Option<&'r Point> {
    replica.points.iter().rfind(|point| is_sound(state, replica, point))
}

/// The point to recommend for one disk: the newest sound one of `points` whose source had no known damage.
#[must_use]
pub fn best_point<'r>(state: &State, points: &'r [Point], disk: &ReplicaDisk) -> Option<&'r Point> {
    let target = disk.target?;
    let is_good = |point: &&Point| is_sound_on(state, target, point) && !point.damaged_sources.contains(&disk.name);
    points.iter().rfind(is_good)
}

/// Says that the replica is damaged, which point can still be restored, and what repairs it.
#[must_use]
pub fn damage_refusal(state: &State, replica: &Replica) -> Refusal {
    let name = &replica.name;
    if unsound_files(state, replica).any(is_suspect) {
        let message = format!("a read of replica {name} has met a damaged file");
        return Refusal::new(Class::Precondition, Reason::ReplicaDamaged, message)
            .hint(format!("find the newest sound point: sdm replica verify {name}"));
    }
    let repair =
        if state.meta.feature_level < LEVEL_11 { old_repair_hint(state, replica) } else { repair_hint(state, replica) };
    let (sound, hint) = match newest_sound_point(state, replica) {
        Some(Point { name: point, .. }) => (
            format!("its newest sound point is {point}"),
            format!("{repair}; to restore: sdm replica restore {name} --point {point} --to DOMAIN"),
        ),
        None => ("it has no sound point".to_owned(), repair),
    };
    let file = if unsound_files(state, replica).all(is_absent) { "an absent file" } else { "a damaged file" };
    let message = format!("replica {name} has {file}, and {sound}");
    Refusal::new(Class::Precondition, Reason::ReplicaDamaged, message).hint(hint)
}

fn old_repair_hint(state: &State, replica: &Replica) -> String {
    if awaits_repair(state, replica) {
        format!("the next sync repairs it, and drops the damaged points: sdm replica sync {}", replica.name)
    } else {
        "its disk is no longer synced, so the file stays until its points expire".to_owned()
    }
}

fn repair_hint(state: &State, replica: &Replica) -> String {
    let name = &replica.name;
    let mut remedies = Vec::new();
    if awaits_repair(state, replica) {
        remedies.push(format!("for a new sound point: sdm replica sync {name}"));
    }
    if replica.points.iter().all(|point| is_sound(state, replica, point)) {
        remedies.push(format!("no point needs the file; to delete it: sdm replica set {name} --prune"));
        return remedies.join("; ");
    }
    if unsound_files(state, replica).any(is_absent) {
        remedies.push(format!("when the storage shows the file again: sdm replica verify {name}"));
    }
    remedies.push(format!("to copy it from a mirror: sdm replica repair {name} --from MIRROR"));
    remedies.push(format!("to give up the damaged points: sdm replica drop {name}"));
    remedies.join("; ")
}

fn is_check_due(state: &State, policy: &Policy, row: &Volume) -> bool {
    let created_ms = row.snapshot.as_ref().map_or(0, |snapshot| snapshot.created_ms);
    let age_ms = state.meta.clock_ms.saturating_sub(row.check.as_ref().map_or(created_ms, |check| check.at_ms));
    policy.verify_every_s() > 0 && age_ms >= policy.verify_every_s() * 1000
}

/// The verification of a file, unless the task has done it or the file has no digest.
pub(super) fn verification(task: &ReplicaTask, disk: DiskId, row: &Volume) -> Option<Spec> {
    let is_needed = row.has_checksum() && !task.progress.verified.contains(&row.id);
    is_needed.then_some(Spec::VerifyVolume { disk, volume: row.id })
}

/// Verifies the next suspect or unconfirmed file. Before a copy, it also verifies those that are due, absent or damaged: an operator may
/// have put a sound copy back, and a repair would then copy all data without need.
pub(crate) fn verify_step(state: &State, replica: &Replica, task: &ReplicaTask) -> Option<Spec> {
    if state.meta.feature_level < LEVEL_10 {
        return None;
    }
    let precedes_copy = task.point.is_some();
    for own in &replica.disks {
        let Some(disk) = own.target else { continue };
        // An operator marks a file as illegal if the storage cannot read it.
        for row in state.chain(disk).filter(|row| row.legal || !(own.is_retired() || lacks_records(state, row))) {
            // The damage of a retired chain can stay for long, and each sync would read the file again.
            let may_be_sound = is_absent(row) || (is_damaged_file(row) && !own.is_retired());
            let is_due = may_be_sound || is_unnamed(row) || is_check_due(state, &replica.policy, row);
            let is_unchecked =
                !is_damaged_file(row) && state.disks.get(&disk).is_some_and(|disk| is_unconfirmed(state, disk, row));
            if (is_suspect(row) || is_unchecked || (precedes_copy && is_due))
                && let Some(spec) = verification(task, disk, row)
            {
                return Some(spec);
            }
        }
    }
    None
}
