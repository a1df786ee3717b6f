//! The health of a replica: the age of its newest sound point, its files, and what its syncs have left undone.

use super::Evidence;
use super::Finding;
use super::Health;
use super::domains;
use sdm_proto::human::age_text;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_state::State;
use sdm_state::replicas::backups;
use sdm_state::replicas::coverage::omissions;
use sdm_state::replicas::expiry;
use sdm_state::replicas::health;
use sdm_state::replicas::is_archived;
use sdm_state::replicas::locations;
use sdm_state::replicas::readers;
use sdm_state::replicas::vm_backups::UNSCHEDULED_LIFETIME_MS;
use sdm_state::runs;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::replicas::Replica;

/// A short interval alone must not make a replica overdue.
const OVERDUE_MIN_MS: u64 = 60_000;

/// The messages of one check for one replica, each with its hint.
type Warnings = Vec<(String, String)>;
type Check = fn(&State, &Replica) -> Warnings;

const CHECKS: [(Reason, Check); 11] = [
    (Reason::ReplicaDamaged, damaged),
    (Reason::ReplicaRepaired, repaired),
    (Reason::ReplicaOld, old),
    (Reason::ReplicaIncomplete, incomplete),
    (Reason::ReplicaBesideSource, beside_source),
    (Reason::ReplicaSplit, split),
    (Reason::ReplicaFailed, failed),
    (Reason::ReplicaDiverged, diverged),
    (Reason::ReplicaCleanupBlocked, blocked),
    (Reason::StableNameMissing, unnamed),
    (Reason::ReplicaMirrorOld, mirror_old),
];

pub(crate) fn of_replica(state: &State, replica: &Replica, now_unix_ms: u64) -> Health {
    let mut parts: Vec<Health> = findings(state, replica).map(Health::Bad).collect();
    parts.extend(
        failure(state, replica).map(|(message, hint)| Health::Bad(Finding::new(Reason::ReplicaFailed, message, hint))),
    );
    parts.extend(state.domains.get(&replica.domain).map(|domain| domains::reachability(state, domain)));
    let point_ms = newest_ms(state, replica).unwrap_or(0);
    parts.push(Health::recent(Evidence::Point, point_ms, point_lifetime_ms(replica), now_unix_ms));
    Health::worst(parts)
}

pub(crate) fn findings(state: &State, replica: &Replica) -> impl Iterator<Item = Finding> {
    CHECKS.into_iter().flat_map(move |(code, check)| {
        check(state, replica).into_iter().map(move |(message, hint)| Finding::new(code, message, hint))
    })
}

fn point_lifetime_ms(row: &Replica) -> u64 {
    match row.policy.every_s {
        0 => UNSCHEDULED_LIFETIME_MS,
        every_s => (every_s * 2_000).max(OVERDUE_MIN_MS),
    }
}

/// When the newest sound point was made.
pub(crate) fn newest_ms(state: &State, row: &Replica) -> Option<u64> {
    health::newest_sound_point(state, row).map(|point| point.unix_ms)
}

/// The age of the newest sound point, or of the replica if it has none.
pub(crate) fn replica_age_ms(state: &State, row: &Replica) -> u64 {
    unix_ms().saturating_sub(newest_ms(state, row).unwrap_or(row.created_unix_ms))
}

pub(crate) fn is_scheduled(state: &State, row: &Replica) -> bool {
    row.policy.every_s > 0 && !row.is_removed && !is_archived(state, row)
}

/// Whether a scheduled replica has had no new sound point for two intervals.
pub(crate) fn is_overdue(state: &State, row: &Replica) -> bool {
    is_scheduled(state, row) && replica_age_ms(state, row) > point_lifetime_ms(row)
}

/// Why the last sync or the removal has failed. Below level 10, only the last task has that.
pub(crate) fn replica_error(row: &Replica) -> Option<&Refusal> {
    row.last_task.as_ref().and_then(|task| task.error.as_ref()).or(row.sync_error.as_ref())
}

fn show(replica: &Replica) -> String {
    format!("sdm replica show {}", replica.name)
}

fn damaged(state: &State, replica: &Replica) -> Warnings {
    if replica.is_removed || !health::is_damaged(state, replica) {
        return Vec::new();
    }
    let refusal = health::damage_refusal(state, replica);
    vec![(refusal.message.to_string(), refusal.hint.to_string())]
}

/// Warns that a repair below level 11 has dropped points, for as long as their remaining data is held as garbage. One scheduled sync
/// can both find and repair damage, so this warning may be the only report of the loss.
fn repaired(state: &State, replica: &Replica) -> Warnings {
    let replaced = replica.disks.iter().flat_map(|disk| &disk.replaced).filter_map(|id| state.garbage.get(id));
    let mut warnings = Vec::new();
    for garbage in replaced.filter(|garbage| garbage.held.is_some()) {
        let message =
            format!("replica {} was repaired, and has lost the points that needed a damaged file", replica.name);
        warnings.push((
            message,
            format!("check the storage; to delete their remaining data: sdm gc unhold {}", garbage.id),
        ));
    }
    warnings
}

fn old(state: &State, replica: &Replica) -> Warnings {
    if !is_overdue(state, replica) {
        return Vec::new();
    }
    let name = &replica.name;
    let age = age_text(replica_age_ms(state, replica));
    let message = match health::newest_sound_point(state, replica) {
        Some(_) => format!("the newest sound point of replica {name} is {age} old"),
        None if replica.points.is_empty() => format!("replica {name} has no point yet"),
        None => format!("replica {name} has no sound point"),
    };
    vec![(message, show(replica))]
}

fn incomplete(state: &State, replica: &Replica) -> Warnings {
    let omissions = omissions(state, replica).into_iter();
    omissions.map(|found| (format!("replica {} leaves out {}", replica.name, found.text), found.hint)).collect()
}

fn beside_source(state: &State, replica: &Replica) -> Warnings {
    if replica.is_removed {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    for disk in replica.sources().filter_map(|disk| state.disks.get(&locations::next_source(state, disk))) {
        if state.domain_of(disk).is_some_and(|domain| locations::has_backup(state, replica, disk.id, domain.id)) {
            let message = format!("disk {} is in the same domain as its replica {}", disk.name, replica.name);
            warnings.push((message, format!("sdm disk move {} --to DOMAIN", disk.name)));
        }
    }
    warnings
}

fn split(state: &State, replica: &Replica) -> Warnings {
    Vec::from_iter(
        locations::split(state, replica).map(|refusal| (refusal.message.to_string(), refusal.hint.to_string())),
    )
}

fn failed(state: &State, replica: &Replica) -> Warnings {
    // Without a schedule, a command has started the sync and has already reported its failure.
    if replica.policy.every_s == 0 && !replica.is_removed {
        return Vec::new();
    }
    Vec::from_iter(failure(state, replica))
}

fn failure(state: &State, replica: &Replica) -> Option<(String, String)> {
    if is_archived(state, replica) && !replica.is_removed {
        return None;
    }
    let cleanup_error = replica.last_task.as_ref().and_then(|task| task.cleanup_error.as_ref());
    let (what, error) = match (replica_error(replica), cleanup_error) {
        (Some(error), _) => (if replica.is_removed { "deletion" } else { "sync" }, error),
        (None, Some(error)) => ("cleanup", error),
        (None, None) => return None,
    };
    Some((format!("the last {what} of replica {} failed: {}", replica.name, error.message), show(replica)))
}

/// Warns of the readers because of which a sync has put off its cleanup.
fn blocked(state: &State, replica: &Replica) -> Warnings {
    let name = &replica.name;
    let Some(newest) = replica.points.last() else { return Vec::new() };
    let mut warnings = Vec::new();
    for disk in &replica.disks {
        let mut read = Vec::new();
        if let Some(target) = disk.target {
            read.push((target, "merge its expired points"));
        }
        if disk.snapshots.len() > 1 {
            read.push((disk.source, "delete its old anchors"));
        }
        for (id, work) in read {
            for reader in readers(state, id) {
                let Owner::Txn(txn) = reader else { continue };
                let has_met_sync = state.txns.get(&txn).is_some_and(|txn| txn.began_unix_ms < newest.unix_ms);
                if has_met_sync && (id == disk.source || !expiry::expired_points(state, replica).is_empty()) {
                    let label = state.disk_label(id);
                    warnings.push((
                        format!("replica {name} cannot {work} while transaction {txn} reads a snapshot of disk {label}"),
                        format!("end the command that reads it, such as `sdm disk nbd`; or: sdm txn abort {txn} --reason TEXT"),
                    ));
                }
            }
        }
    }
    warnings
}

fn unnamed(state: &State, replica: &Replica) -> Warnings {
    let Some(disk) = replica.targets().find(|disk| state.chain(*disk).any(health::is_unnamed)) else {
        return Vec::new();
    };
    let name = &replica.name;
    let hint = if is_archived(state, replica) {
        format!("sdm volume repair {} && sdm replica verify {name}", runs::disk_name_or_id(state, disk))
    } else {
        format!("sdm replica sync {name}")
    };
    vec![(format!("the directory of replica {name} lacks files that a mirror needs"), hint)]
}

fn diverged(state: &State, replica: &Replica) -> Warnings {
    if !replica.diverged || is_archived(state, replica) {
        return Vec::new();
    }
    let name = &replica.name;
    let message = format!(
        "replica {name} differed from its source: either the source has lost writes, or points before the last comparison have wrong data"
    );
    vec![(
        message,
        format!(
            "hold the last point before that comparison, and check the guest's data, QEMU and the storage; then: sdm replica sync {name} --compare"
        ),
    )]
}

/// The time since a mirror last copied all points.
pub(crate) fn mirror_age_ms(row: &Replica) -> Option<u64> {
    Some(unix_ms().saturating_sub(row.mirrored.as_ref()?.unix_ms))
}

fn mirror_old(_: &State, replica: &Replica) -> Warnings {
    let Some((mirrored, age_ms)) = replica.mirrored.as_ref().zip(mirror_age_ms(replica)) else { return Vec::new() };
    let interval_ms = replica.policy.mirror_every_s() * 1000;
    let is_behind = replica.points.last().is_some_and(|newest| newest.name != mirrored.point);
    if replica.is_removed || !is_behind || interval_ms == 0 || age_ms <= 2 * interval_ms {
        return Vec::new();
    }
    let name = &replica.name;
    vec![(
        format!("replica {name} was last mirrored {} ago", age_text(age_ms)),
        format!(
            "sdm replica mirror {name} --to PLACE; to expect no mirror: sdm replica set {name} --mirror-every never"
        ),
    )]
}

/// The VMs to which the policy for all VMs cannot give a replica.
pub(crate) fn policy_findings(state: &State) -> impl Iterator<Item = Finding> {
    let under_policy = state.meta.backups.policy.iter();
    let unscheduled = under_policy.flat_map(|_| backups::unscheduled_vms(state)).map(|definition| {
        let message =
            format!("VM {} gets no new points: its own backup has no schedule", runs::vm_label(&definition.name));
        let word = runs::definition_word(state, definition);
        let hint = format!("sdm vm backup {word} --on; if it needs none: sdm vm backup {word} --off");
        Finding::new(Reason::VmNotBackedUp, message, hint)
    });
    let uncovered = backups::uncovered_vms(state).filter_map(|vm| {
        let obstacle = backups::obstacle(state, vm)?;
        let definition = &state.definitions.get(&vm)?.definition;
        let message = format!("VM {} gets no backup: {}", runs::vm_label(&definition.name), obstacle.message);
        let word = runs::definition_word(state, definition);
        let hint = format!("sdm vm backup {word} --to DOMAIN --at 02:00; if it needs none: sdm vm backup {word} --off");
        Some(Finding::new(Reason::VmNotBackedUp, message, hint))
    });
    uncovered.chain(unscheduled)
}
