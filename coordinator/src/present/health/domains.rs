//! The health of a domain: whether hosts reach it, and what its audits have found.

use super::DAY_MS;
use super::Evidence;
use super::Finding;
use super::Health;
use super::block_domains;
use super::hosts;
use crate::present::space;
use crate::present::space::is_low;
use sdm_proto::human::bytes_text;
use sdm_proto::human::plural;
use sdm_proto::reason::Reason;
use sdm_state::State;
use sdm_state::audit_due_ms;
use sdm_state::tables::catalog::Domain;

/// The least time by which an audit can be late. An audit of a large domain takes a while.
const AUDIT_GRACE_MIN_MS: u64 = 3_600_000;

pub(crate) fn of_domain(state: &State, domain: &Domain, now_unix_ms: u64) -> Health {
    let mut parts = vec![reachability(state, domain)];
    parts.extend(inodes(state, domain).map(Health::Bad));
    parts.extend(audit_faults(state, domain));
    parts.extend(block_domains::findings(state, domain).into_iter().map(Health::Bad));
    parts.extend(low_space(state, domain).map(Health::Bad));
    // A lost host has its own finding.
    for worker in state.workers.values().filter(|worker| worker.is_live()) {
        parts.extend(hosts::domain_on_host(state, worker, domain));
    }
    // Without a recent audit, only the health of its disks is unknown.
    parts.extend(Some(last_audit(state, domain, now_unix_ms)).filter(|audit| *audit != Health::Unknown));
    Health::worst(parts)
}

/// Whether any host reaches it.
pub(crate) fn reachability(state: &State, domain: &Domain) -> Health {
    if state.workers_reaching(domain.id).next().is_some() {
        return Health::current(Evidence::Probe);
    }
    let message = format!("no worker reaches domain {} ({})", domain.name, domain.location);
    let finding = Finding::new(Reason::DomainUnreachable, message, format!("sdm domain show {}", domain.name));
    let was_probed = state.workers.values().any(|worker| worker.domains.contains_key(&domain.id));
    if was_probed { Health::Bad(finding) } else { Health::Overdue(finding) }
}

/// The status says this once for all domains on one file system.
fn low_space(state: &State, domain: &Domain) -> Option<Finding> {
    let space = space::space(state, domain.id, state.workers_reaching(domain.id));
    let available = space.free_bytes.saturating_sub(space.reserved_bytes);
    is_low(available, space.total_bytes).then(|| {
        let free = format!("{} of {}", bytes_text(available), bytes_text(space.total_bytes));
        let message = format!("domain {} is low on space: {free} are available", domain.name);
        Finding::new(Reason::DomainLowSpace, message, "add space, move disks away, or look for trash: sdm gc status")
    })
}

pub(crate) fn inodes(state: &State, domain: &Domain) -> Option<Finding> {
    let probe = state.workers_reaching(domain.id).next()?.domains.get(&domain.id)?;
    probe.lacks_inodes.then(|| {
        let message = format!("the file system of domain {} has no free inodes", domain.name);
        let hint = format!("delete other files there, or enlarge it; `df -i {}` shows the count", domain.location);
        Finding::new(Reason::DomainNoInodes, message, hint)
    })
}

/// How long an audit counts, and how long a new disk counts as good without one.
pub(super) fn audit_lifetime_ms(state: &State) -> u64 {
    match state.meta.settings.audit_interval_ms {
        0 => 2 * DAY_MS,
        interval_ms => interval_ms.saturating_add(interval_ms.max(AUDIT_GRACE_MIN_MS)),
    }
}

/// Good if a recent audit has found all files.
pub(super) fn last_audit(state: &State, domain: &Domain, now_unix_ms: u64) -> Health {
    let Some(last) = domain.last_audit.as_ref().filter(|last| last.counts.lost == 0) else { return Health::Unknown };
    Health::recent(Evidence::Audit, last.counts.unix_ms, audit_lifetime_ms(state), now_unix_ms)
}

pub(crate) fn audit_faults(state: &State, domain: &Domain) -> Vec<Health> {
    let name = &domain.name;
    let mut faults = Vec::new();
    if let Some(last) = domain.last_audit.as_ref().filter(|_| !domain.state.is_hidden()) {
        if last.counts.lost > 0 {
            let missing = plural(last.counts.lost, "catalog item");
            let message = format!("the last audit of domain {name} did not find {missing} on the storage");
            let hint = format!("`sdm gc audit {name}` names the disks; restore or delete them, then run it again");
            faults.push(Health::Bad(Finding::new(Reason::VolumeMissing, message, hint)));
        }
        if let Some(error) = &last.error {
            let message = format!("the last audit of domain {name} failed, so its disks may be missing: {error}");
            let hint = format!("fix the cause, and repeat it: sdm gc audit {name}");
            faults.push(Health::Overdue(Finding::new(Reason::AuditFailed, message, hint)));
        }
    }
    let grace_ms = state.meta.settings.audit_interval_ms.max(AUDIT_GRACE_MIN_MS);
    let is_late =
        audit_due_ms(state, domain).is_some_and(|due_ms| state.meta.clock_ms > due_ms.saturating_add(grace_ms));
    // An unreachable domain has a finding that says more.
    if is_late && state.workers_reaching(domain.id).next().is_some() {
        let message = format!("the audit of domain {name} is overdue, so the health of its disks is unknown");
        faults.push(Health::Overdue(Finding::new(Reason::ReadingOverdue, message, format!("sdm gc audit {name}"))));
    }
    faults
}
