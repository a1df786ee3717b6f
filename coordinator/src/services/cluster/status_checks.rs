//! Status warnings that need an operator: domains in maintenance, drained workers, attachments and transactions
//! that are not fenced yet, and the findings of audits.

use super::block_checks::block_checks;
use super::replica_checks::replica_checks;
use super::sanlock_checks::sanlock_checks;
use super::vm_checks::vm_checks;
use crate::present::check;
use crate::present::health::Finding;
use crate::present::health::Health;
use crate::present::health::domains;
use crate::present::plural;
use crate::present::unsafe_mounts;
use crate::services::cluster::restore_checks::restore_checks;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::dry_run::merge_failure;
use sdm_state::pending_merges;
use sdm_state::shared_storage::forecasts::fencing_prefix;
use sdm_state::tables::catalog::DomainState;

/// The most warnings of one kind that are listed. The rest are counted.
const LISTED_MAX: usize = 8;

fn ago(state: &State, since_ms: u64) -> String {
    format!("{} s ago", state.meta.clock_ms.saturating_sub(since_ms) / 1000)
}

/// Formats who did something, and why.
pub(crate) fn attribution(by: &str, reason: &str) -> String {
    let by = if by.is_empty() { "an unknown user" } else { by };
    if reason.is_empty() { format!("by {by}") } else { format!("by {by} ({reason})") }
}

pub(crate) fn operator_checks(state: &State) -> Vec<v1::HealthCheck> {
    let mut checks = Vec::new();
    maintenance(state, &mut checks);
    drained(state, &mut checks);
    unfenced(state, &mut checks);
    fencing(state, &mut checks);
    vm_checks(state, &mut checks);
    sanlock_checks(state, &mut checks);
    block_checks(state, &mut checks);
    audits(state, &mut checks);
    restore_checks(state, &mut checks);
    replica_checks(state, &mut checks);
    failed_merges(state, &mut checks);
    checks
}

pub(crate) fn push_warnings(checks: &mut Vec<v1::HealthCheck>, code: Reason, all: Vec<(String, String)>) {
    push_checks(checks, code, "warn", all);
}

/// Adds the findings as warnings, with those of one code together.
pub(super) fn push_findings(checks: &mut Vec<v1::HealthCheck>, findings: impl IntoIterator<Item = Finding>) {
    let mut groups: Vec<(Reason, Vec<(String, String)>)> = Vec::new();
    for Finding { code, message, hint } in findings {
        match groups.iter_mut().find(|(own, _)| *own == code) {
            Some((_, group)) => group.push((message, hint)),
            None => groups.push((code, vec![(message, hint)])),
        }
    }
    for (code, group) in groups {
        push_warnings(checks, code, group);
    }
}

pub(super) fn push_checks(checks: &mut Vec<v1::HealthCheck>, code: Reason, severity: &str, all: Vec<(String, String)>) {
    let more = all.len().saturating_sub(LISTED_MAX);
    let next = all.first().map(|(_, hint)| hint.clone()).unwrap_or_default();
    checks.extend(all.into_iter().take(LISTED_MAX).map(|(message, hint)| check(code, severity, message, hint)));
    if more > 0 {
        checks.push(check(code, severity, format!("and {more} more of these"), next));
    }
}

/// Setups with such mounts work, so these are notices and do not fail `status --check`.
pub(super) fn mount_notices(state: &State) -> Vec<v1::HealthCheck> {
    let mut notices: Vec<_> = state.domains.values().flat_map(|domain| unsafe_mounts(state, domain)).collect();
    let more = notices.len().saturating_sub(LISTED_MAX);
    notices.truncate(LISTED_MAX + 1);
    if let Some(last) = notices.get_mut(LISTED_MAX) {
        last.message = format!("and {more} more unsafe mounts");
        "sdm domain show DOMAIN".clone_into(&mut last.hint);
    }
    notices
}

fn failed_merges(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let volumes = pending_merges::volumes_from(state, VolumeId::default());
    let failures = volumes.filter_map(|volume| merge_failure(state, volume));
    push_warnings(checks, Reason::MergeFailed, failures.collect());
}

fn maintenance(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let all = state.domains.values().filter_map(|domain| {
        let DomainState::Maintenance(at) = &domain.state else { return None };
        let since = ago(state, at.since_ms);
        let by = attribution(&at.by, &at.reason);
        let message = format!("domain {} was put into maintenance {since} {by}", domain.name);
        Some((message, format!("sdm domain activate {}", domain.name)))
    });
    push_warnings(checks, Reason::DomainMaintenance, all.collect());
}

fn drained(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let all = state.workers.values().filter_map(|worker| {
        let draining = worker.draining.as_ref()?;
        let left = plural(state.attempts_of(worker.identity.id).count(), "assignment");
        let since = ago(state, draining.since_ms);
        let by = attribution(&draining.by, &draining.reason);
        let name = &worker.identity.name;
        let message = format!("worker {name} was drained {since} {by}; it has {left} left");
        Some((message, format!("sdm worker undrain {name}")))
    });
    push_warnings(checks, Reason::WorkerDraining, all.collect());
}

fn unfenced(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let rows = state.unfenced_attachments().filter_map(|token| state.attachments.get(token));
    let all = rows.map(|row| {
        let disk = state.disks.get(&row.disk).map_or_else(|| row.disk.to_string(), |disk| disk.name.to_string());
        let message = format!("disk {disk} is {}: the host may still write to it", state.describe_attachment(row));
        (message, state.detach_hint(row, &disk))
    });
    push_warnings(checks, Reason::AttachmentUnfenced, all.collect());
}

fn fencing(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let all = state.fencing_txns().filter_map(|txn| {
        let fencing = txn.fencing.as_ref()?;
        let worker = state.worker_label(fencing.worker);
        let since = ago(state, fencing.since_ms);
        let message = format!(
            "transaction {} ({}) is waiting for worker {worker}, which was lost {since} and may still be \
                 writing in place",
            txn.id, txn.summary
        );
        let hint = format!(
            "{}restart worker {worker} or, if you are certain that its host is down: sdm worker confirm-down \
                 {worker} --session {} --reason TEXT",
            fencing_prefix(state, txn),
            fencing.session
        );
        Some((message, hint))
    });
    push_warnings(checks, Reason::TxnFencing, all.collect());
}

fn audits(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let mut orphans = Vec::new();
    for domain in state.domains.values().filter(|domain| !domain.state.is_hidden()) {
        let (name, Some(last)) = (&domain.name, &domain.last_audit) else { continue };
        if last.counts.orphans > 0 {
            let message = format!("the last audit of domain {name} found {}", plural(last.counts.orphans, "orphan"));
            orphans.push((message, format!("sdm gc audit {name} --apply")));
        }
    }
    push_warnings(checks, Reason::OrphansFound, orphans);
    let faults = state.domains.values().flat_map(|domain| domains::audit_faults(state, domain));
    push_findings(checks, faults.filter_map(Health::into_finding));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn healthy_cluster_has_no_findings_and_similar_findings_are_counted() {
        assert_eq!(operator_checks(&Sample::with_disk().state), Vec::new());
        let mut checks = Vec::new();
        push_warnings(
            &mut checks,
            Reason::WorkerDraining,
            (0..20).map(|n| (format!("{n}"), format!("do {n}"))).collect(),
        );
        assert_eq!(checks.len(), LISTED_MAX + 1);
        assert_eq!(checks[LISTED_MAX].message, "and 12 more of these");
    }
}
