//! Status warnings about replicas that are damaged, incomplete or overdue, or have failed or diverged, and the notice
//! about VMs without a backup.

use sdm_proto::human::age_text;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::coverage::omissions;
use sdm_state::replicas::expiry;
use sdm_state::replicas::health;
use sdm_state::replicas::locations;
use sdm_state::replicas::lost_writes;
use sdm_state::replicas::readers;
use sdm_state::replicas::vm_backups::Backup;
use sdm_state::replicas::vm_backups::vm_backup;
use sdm_state::runs::vm_label;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::replicas::Replica;
use std::collections::BTreeMap;

use super::status_checks::push_checks;
use super::status_checks::push_warnings;
use crate::present;
use crate::present::check;

/// How many VMs the notice names.
const NAMED_MAX: usize = 5;

/// The messages of one check for one replica, each with its hint.
type Warnings = Vec<(String, String)>;
type Check = fn(&State, &Replica) -> Warnings;

const CHECKS: [(Reason, Check); 10] = [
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
    if !replica.targets().flat_map(|disk| state.chain(disk)).any(health::is_unnamed) {
        return Vec::new();
    }
    let name = &replica.name;
    vec![(
        format!("the directory of replica {name} lacks files that a mirror needs"),
        format!("sdm replica sync {name}"),
    )]
}

/// Not every VM needs a backup, so this is a notice.
pub(super) fn backup_notice(state: &State) -> Option<v1::HealthCheck> {
    let defined = state.definitions.iter().map(|(id, row)| (*id, &row.definition.name));
    let vms: BTreeMap<_, _> = defined.chain(state.runs.values().map(|run| (run.id, &run.name))).collect();
    let lacks_backup = |id: Uuid| !matches!(vm_backup(state, id), None | Some(Backup::Complete { .. }));
    let mut names: Vec<String> =
        vms.into_iter().filter(|(id, _)| lacks_backup(*id)).map(|(_, name)| vm_label(name).to_string()).collect();
    if names.is_empty() {
        return None;
    }
    names.sort();
    let count = present::plural(names.len(), "VM");
    let more = if names.len() > NAMED_MAX { " and others" } else { "" };
    names.truncate(NAMED_MAX);
    let message = format!("{count} without a complete backup: {}{more}", names.join(", "));
    let hint = "sdm vm list --no-backup; sdm replica create NAME --vm VM --to DOMAIN".to_owned();
    Some(check(Reason::VmsWithoutBackup, "info", message, hint))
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
