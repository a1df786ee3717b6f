//! Status warnings about replicas that are damaged, incomplete or overdue, or have failed or diverged.

use sdm_proto::human::age_text;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::coverage::omissions;
use sdm_state::replicas::health;
use sdm_state::replicas::lost_writes;
use sdm_state::tables::replicas::Replica;

use super::status_checks::push_checks;
use super::status_checks::push_warnings;
use crate::present;

/// The messages of one check for one replica, each with its hint.
type Warnings = Vec<(String, String)>;
type Check = fn(&State, &Replica) -> Warnings;

const CHECKS: [(Reason, Check); 7] = [
    (Reason::ReplicaDamaged, damaged),
    (Reason::ReplicaRepaired, repaired),
    (Reason::ReplicaOld, old),
    (Reason::ReplicaIncomplete, incomplete),
    (Reason::ReplicaBesideSource, beside_source),
    (Reason::ReplicaFailed, failed),
    (Reason::ReplicaDiverged, diverged),
];

pub(super) fn replica_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    push_checks(checks, Reason::WritesLost, "error", lost_writes::errors(state));
    for (reason, check) in CHECKS {
        let warnings: Warnings = state.replicas.values().flat_map(|replica| check(state, replica)).collect();
        push_warnings(checks, reason, warnings);
    }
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

/// Warns that a repair has dropped points, for as long as their remaining data is held as garbage. One scheduled sync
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
    if !present::is_overdue(state, replica) {
        return Vec::new();
    }
    let name = &replica.name;
    let age = age_text(present::replica_age_ms(state, replica));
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
    for disk in replica.sources().filter_map(|disk| state.disks.get(&disk.source)) {
        if state.domain_of(disk).is_some_and(|domain| domain.id == replica.domain) {
            let message = format!("disk {} is in the same domain as its replica {}", disk.name, replica.name);
            warnings.push((message, format!("sdm disk move {} --to DOMAIN", disk.name)));
        }
    }
    warnings
}

fn failed(_: &State, replica: &Replica) -> Warnings {
    // Without a schedule, a command has started the sync and has already reported its failure.
    if replica.policy.every_s == 0 && !replica.is_removed {
        return Vec::new();
    }
    let cleanup_error = replica.last_task.as_ref().and_then(|task| task.cleanup_error.as_ref());
    let (what, error) = match (present::replica_error(replica), cleanup_error) {
        (Some(error), _) => (if replica.is_removed { "deletion" } else { "sync" }, error),
        (None, Some(error)) => ("cleanup", error),
        (None, None) => return Vec::new(),
    };
    vec![(format!("the last {what} of replica {} failed: {}", replica.name, error.message), show(replica))]
}

fn diverged(_: &State, replica: &Replica) -> Warnings {
    if !replica.diverged {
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
