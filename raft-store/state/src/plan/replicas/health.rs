//! Finds a replica's damaged files, its sound points, and the files that are due for verification.

use crate::state::State;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::Point;
use crate::tables::replicas::Policy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaTask;
use crate::tables::txn::Spec;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn is_suspect(row: &Volume) -> bool {
    row.check.as_ref().is_some_and(|check| matches!(check.result, CheckResult::Suspect(_)))
}

fn is_damaged_file(row: &Volume) -> bool {
    let is_marked = row.illegal_mark.as_ref().is_some_and(|mark| match mark.reason {
        IllegalReason::Missing => true,
        IllegalReason::Superseded => false,
        // An operator marks a file that the storage cannot read. The restore of a cluster marks unchecked ones, without a name.
        IllegalReason::Other(_) => !mark.by.is_empty(),
    });
    is_marked || row.check.as_ref().is_some_and(|check| matches!(check.result, CheckResult::Damaged(_)))
}

pub(super) fn is_unsound(row: &Volume) -> bool {
    is_suspect(row) || is_damaged_file(row)
}

/// The position of the lowest damaged file in the chain of a replica's disk.
pub(crate) fn first_damaged(state: &State, disk: DiskId) -> Option<usize> {
    state.chain(disk).position(is_damaged_file)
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

#[must_use]
pub fn newest_sound_point<'r>(state: &State, replica: &'r Replica) -> Option<&'r Point> {
    replica.points.iter().rfind(|point| is_sound(state, replica, point))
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
    let repair = if awaits_repair(state, replica) {
        format!("the next sync repairs it: sdm replica sync {name}")
    } else {
        "its disk is no longer synced, so the file stays until its points expire".to_owned()
    };
    let (sound, hint) = match newest_sound_point(state, replica) {
        Some(Point { name: point, .. }) => (
            format!("its newest sound point is {point}"),
            format!("{repair}; to restore: sdm replica restore {name} --point {point} --to DOMAIN"),
        ),
        None => ("it has no sound point".to_owned(), repair),
    };
    let message = format!("replica {name} has a damaged file, and {sound}");
    Refusal::new(Class::Precondition, Reason::ReplicaDamaged, message).hint(hint)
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

/// Verifies the next suspect file. Before a copy, it also verifies those that are due or damaged: an operator may have
/// put a sound copy back, and a repair would then drop points without need.
pub(crate) fn verify_step(state: &State, replica: &Replica, task: &ReplicaTask) -> Option<Spec> {
    if state.meta.feature_level < LEVEL_10 {
        return None;
    }
    let precedes_copy = task.point.is_some();
    for disk in replica.targets() {
        for row in state.chain(disk) {
            let is_due = is_damaged_file(row) || is_check_due(state, &replica.policy, row);
            if (is_suspect(row) || (precedes_copy && is_due))
                && let Some(spec) = verification(task, disk, row)
            {
                return Some(spec);
            }
        }
    }
    None
}
