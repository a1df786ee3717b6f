//! Status warnings about replicas that are overdue, have failed or have diverged.

use sdm_proto::human::age_text;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::replicas_of;

use super::status_checks::push_warnings;
use crate::present::is_overdue;

pub(super) fn replica_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let (mut old, mut failed, mut diverged, mut beside) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut incomplete = Vec::new();
    for replica in state.replicas.values() {
        let (name, show) = (&replica.name, format!("sdm replica show {}", replica.name));
        if is_overdue(replica) {
            let message = match replica.points.last() {
                Some(point) => format!(
                    "the newest point of replica {name} is {} old",
                    age_text(unix_ms().saturating_sub(point.unix_ms))
                ),
                None => format!("replica {name} has no point yet"),
            };
            old.push((message, show.clone()));
        }
        // The command has reported the failure of a sync that it started.
        if let Some(task) = replica.last_task.as_ref().filter(|_| replica.policy.every_s > 0 || replica.is_removed) {
            let what = if replica.is_removed { "deletion" } else { "sync" };
            let error = task
                .error
                .as_ref()
                .map(|error| (what, error))
                .or(task.cleanup_error.as_ref().map(|error| ("cleanup", error)));
            failed.extend(
                error.map(|(what, error)| {
                    (format!("the last {what} of replica {name} failed: {}", error.message), show)
                }),
            );
        }
        let sources =
            replica.disks.iter().filter_map(|disk| state.disks.get(&disk.source)).filter(|_| !replica.is_removed);
        for disk in sources.filter(|disk| state.domain_of(disk).is_some_and(|domain| domain.id == replica.domain)) {
            let message = format!("disk {} is in the same domain as its replica {name}", disk.name);
            beside.push((message, format!("sdm disk move {} --to DOMAIN", disk.name)));
        }
        let defined = replica.vm.and_then(|vm| state.definitions.get(&vm)).filter(|_| !replica.is_removed);
        let mut disks = defined
            .into_iter()
            .flat_map(|row| row.definition.writable_disks())
            .filter_map(|disk| state.disks.get(&disk));
        if let Some(disk) = disks.find(|disk| replicas_of(state, disk.id).next().is_none()) {
            let message = format!("the VM of replica {name} has disk {}, which no replica includes", disk.name);
            incomplete.push((message, "sdm replica create NAME --vm VM --to DOMAIN".to_owned()));
        }
        if replica.diverged {
            let message = format!(
                "replica {name} differed from its source, so points before the last comparison may have wrong data"
            );
            diverged.push((message, format!("check the storage, then: sdm replica sync {name} --compare")));
        }
    }
    push_warnings(checks, Reason::ReplicaOld, old);
    push_warnings(checks, Reason::ReplicaIncomplete, incomplete);
    push_warnings(checks, Reason::ReplicaBesideSource, beside);
    push_warnings(checks, Reason::ReplicaFailed, failed);
    push_warnings(checks, Reason::ReplicaDiverged, diverged);
}
