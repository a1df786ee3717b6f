//! Converts a worker to its API message.

use super::attachment;
use super::domain_label;
use crate::present::health::hosts;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::cluster::workers::Worker;

/// The most attachments and transactions listed per worker, so that a thousand workers fit into one message.
const SHOWN_MAX: usize = 100;

pub(crate) fn worker(state: &State, worker: &Worker) -> v1::Worker {
    let identity = &worker.identity;
    let domains = worker.domains.iter().map(|(id, probe)| {
        // Only the first workers that reach a domain keep its figures current.
        let first = if worker.reaches(*id) { state.workers_reaching(*id).next() } else { None };
        let space = super::space(state, *id, first.into_iter().chain([worker]));
        let health = state.domains.get(id).and_then(|domain| hosts::domain_on_host(state, worker, domain));
        v1::WorkerDomain {
            health: health.map(super::health),
            domain_id: id.to_string(),
            domain: domain_label(state, *id),
            reachable: probe.error.is_none(),
            error: probe.error.clone().unwrap_or_default(),
            total_bytes: space.total_bytes,
            free_bytes: space.free_bytes,
        }
    });
    let fencing = state.fencing_txns().filter(|txn| txn.fencing.as_ref().is_some_and(|at| at.worker == identity.id));
    let fencing = fencing.take(SHOWN_MAX).map(|txn| txn.id.to_string());
    let confirmed_down = if worker.is_live() { None } else { worker.confirmed_down.as_ref() };
    // The confirmation of an earlier session says nothing about a host that was lost again.
    let confirmed_down = confirmed_down.filter(|down| Some(down.session) == worker.last_session());
    v1::Worker {
        id: identity.id.to_string(),
        name: identity.name.to_string(),
        address: identity.address.clone(),
        state: state_name(worker).to_owned(),
        machine_id: identity.machine_id.clone(),
        boot_id: identity.boot_id.clone(),
        reach: identity.reach.clone(),
        domains: domains.collect(),
        assignments: state.attempts_of(identity.id).count() as u64,
        session_id: worker.last_session().map(|session| session.to_string()).unwrap_or_default(),
        since_ms: worker.since_ms,
        version: identity.version.clone(),
        draining: worker.draining.as_ref().map(|draining| v1::WorkerDraining {
            since_ms: draining.since_ms,
            by: draining.by.clone(),
            reason: draining.reason.clone(),
        }),
        confirmed_down: confirmed_down.map(|down| v1::WorkerConfirmedDown {
            session_id: down.session.to_string(),
            at_ms: down.at_ms,
            by: down.by.clone(),
            reason: down.reason.clone(),
        }),
        limit_bytes_per_second: Rate::to_wire(worker.limit),
        ignores_limits: !worker.supports(LEVEL_8),
        max_jobs: worker.max_jobs,
        started_jobs: u32::try_from(state.started_jobs(identity.id)).unwrap_or(u32::MAX),
        host_id: worker.host_id,
        health: Some(super::health(hosts::of_host(state, worker))),
        lockspaces: Vec::new(),
        leases: super::leases::leases(state, Some(identity.id)),
        blocked_space: super::block::blocked_by(state, identity.id),
        fencing_transactions: fencing.collect(),
        attachments: state.attachments_at(identity.id).take(SHOWN_MAX).map(|row| attachment(state, row)).collect(),
    }
}

pub(crate) fn state_name(worker: &Worker) -> &'static str {
    match (worker.is_live(), &worker.draining) {
        (false, _) => "lost",
        (true, Some(_)) => "draining",
        (true, None) => "live",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn worker_shows_reachable_domains_and_load() {
        let mut sample = Sample::with_disk();
        sample.see("a", "nfs2", Some("no such mount"));
        sample.begin_import("db-01", "nfs1");
        let shown = worker(&sample.state, sample.worker("a"));
        assert_eq!((shown.state.as_str(), shown.assignments), ("live", 1));
        let mut reached: Vec<_> =
            shown.domains.iter().map(|d| (d.domain.as_str(), d.reachable, d.error.as_str())).collect();
        reached.sort_unstable();
        assert_eq!(reached, [("nfs1", true, ""), ("nfs2", false, "no such mount")]);
        sample.lose("a");
        let shown = worker(&sample.state, sample.worker("a"));
        assert_eq!((shown.state.as_str(), shown.session_id.as_str(), shown.assignments), ("lost", "2", 0));
    }
}
