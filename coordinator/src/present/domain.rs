//! Converts a storage domain to its API message: state, workers, disk count and space.

use crate::present::health::domains::of_domain;
use sdm_proto::location::Location;
use sdm_proto::runtime::unix_ms;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::lockspaces;
use sdm_state::space::DomainTotals;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::DomainState;

pub(crate) fn domain(state: &State, domain: &Domain, totals: &DomainTotals, now_ms: u64) -> v1::Domain {
    let totals = totals.get(&domain.id).copied().unwrap_or_default();
    let reaching = || state.workers_reaching(domain.id);
    let workers: Vec<String> = reaching().map(|worker| worker.identity.name.to_string()).collect();
    let space = super::space(state, domain.id, reaching());
    let reachable = !workers.is_empty();
    let path = domain.location.to_string();
    let local = matches!(domain.location, Location::File { local: true, .. });
    v1::Domain {
        id: domain.id.to_string(),
        name: domain.name.to_string(),
        r#type: super::domain_type(&domain.location).to_owned(),
        path,
        local,
        ownership: reaching().find_map(|worker| worker.domains.get(&domain.id)?.ownership).map(Into::into),
        state: state_name(state, domain).to_owned(),
        state_reason: if reachable { String::new() } else { why_unreachable(state, domain) },
        total_bytes: space.total_bytes,
        free_bytes: space.free_bytes,
        space_age_ms: space
            .report
            .filter(|(_, probe)| probe.seen_ms > 0)
            .map_or(0, |(_, probe)| now_ms.saturating_sub(probe.seen_ms).max(1)),
        reserved_bytes: space.reserved_bytes,
        provisioned_bytes: totals.provisioned_bytes,
        allocated_bytes: totals.allocated_bytes,
        disks: state.disks_in(domain.id),
        workers,
        created_by: domain.created_by.to_string(),
        retention_ms: state.retention_ms(domain.id),
        retention_is_own: domain.retention_ms.is_some(),
        limit_bytes_per_second: Rate::to_wire(domain.limit),
        maintenance: maintenance(domain),
        projection_pending: domain.describing.is_some(),
        sanlock: lockspaces::enabled(state, domain.id).map(|lockspace| super::leases::lockspace(state, lockspace)),
        storage: None,
        health: Some(super::health(of_domain(state, domain, unix_ms()))),
        unallocated_bytes: totals.unallocated_bytes,
        block: super::block::storage(state, domain, now_ms),
    }
}

/// The domain's state. A state that blocks new work takes precedence over reachability.
pub(crate) fn state_name(state: &State, domain: &Domain) -> &'static str {
    match domain.state {
        DomainState::Leaving(_) => "leaving",
        DomainState::Arriving { .. } => "arriving",
        DomainState::Maintenance(_) => "maintenance",
        DomainState::Active if state.workers_reaching(domain.id).next().is_some() => "reachable",
        DomainState::Active => "unreachable",
    }
}

fn maintenance(domain: &Domain) -> Option<v1::DomainMaintenance> {
    let DomainState::Maintenance(maintenance) = &domain.state else { return None };
    Some(v1::DomainMaintenance {
        since_ms: maintenance.since_ms,
        by: maintenance.by.clone(),
        reason: maintenance.reason.clone(),
        transaction_id: maintenance.txn.to_string(),
    })
}

/// Why each worker that owns the domain's path does not reach the domain.
pub(crate) fn why_unreachable(state: &State, domain: &Domain) -> String {
    let concerned = state.workers.values().filter(|worker| worker.owns(&domain.location));
    let causes: Vec<String> = concerned
        .map(|worker| {
            let cause = match worker.domains.get(&domain.id) {
                _ if !worker.is_live() => "worker is lost",
                Some(probe) => probe.error.as_deref().unwrap_or("domain is reachable"),
                None => "domain not checked yet",
            };
            format!("{}: {cause}", worker.identity.name)
        })
        .collect();
    if causes.is_empty() {
        return format!("no worker has {} under its --reach prefixes", domain.location);
    }
    causes.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn shown(sample: &Sample, name: &str) -> v1::Domain {
        domain(&sample.state, sample.domain(name), &DomainTotals::new(), sample.state.meta.clock_ms + 7_000)
    }

    #[test]
    fn reachable_domain_shows_workers_space_and_disks() {
        let sample = Sample::with_disk();
        let nfs1 = shown(&sample, "nfs1");
        assert_eq!((nfs1.state.as_str(), nfs1.state_reason.as_str()), ("reachable", ""));
        assert_eq!(nfs1.workers, ["a"]);
        assert_eq!((nfs1.total_bytes, nfs1.disks), (100 << 30, 1));
        let seen_ms = sample.worker("a").domains[&sample.domain("nfs1").id].seen_ms;
        assert_eq!(nfs1.space_age_ms, sample.state.meta.clock_ms + 7_000 - seen_ms);
        assert_eq!(shown(&sample, "nfs2").disks, 0);
    }

    #[test]
    fn reserved_space_is_shown_and_shrinks_with_checkpoints() {
        let mut sample = Sample::with_disk();
        sample.begin_move("web-01", "nfs2");
        assert_eq!(shown(&sample, "nfs2").reserved_bytes, 1 << 20);
        sample.checkpoint(1 << 19);
        assert_eq!(shown(&sample, "nfs2").reserved_bytes, 1 << 19);
    }

    #[test]
    fn unreachable_domain_shows_reason_per_worker() {
        let mut sample = Sample::with_disk();
        sample.see("a", "nfs1", Some("stale file handle"));
        assert_eq!(shown(&sample, "nfs1").state_reason, "a: stale file handle");
        sample.lose("a");
        let nfs1 = shown(&sample, "nfs1");
        assert_eq!((nfs1.state.as_str(), nfs1.state_reason.as_str()), ("unreachable", "a: worker is lost"));
    }

    #[test]
    fn the_space_of_a_block_domain_comes_from_the_state_and_not_from_workers() {
        let mut sample = Sample::with_block_domain();
        sample.begin_import("db-01", "san1");
        let san1 = shown(&sample, "san1");
        assert_eq!((san1.r#type.as_str(), san1.path.as_str()), ("block", "/dev/mapper/san1"));
        assert_eq!((san1.total_bytes, san1.free_bytes), (400 << 20, 396 << 20));
        assert_eq!((san1.reserved_bytes, san1.space_age_ms), (0, 0));
        let worker = crate::present::worker(&sample.state, sample.worker("a"));
        let seen = worker.domains.iter().find(|seen| seen.domain == "san1").unwrap();
        assert_eq!((seen.total_bytes, seen.free_bytes), (400 << 20, 396 << 20));
        sample.lose("a");
        assert_eq!(shown(&sample, "san1").total_bytes, 400 << 20);
    }
}
