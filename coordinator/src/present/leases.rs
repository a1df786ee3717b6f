//! Converts sanlock lockspaces and storage leases to API messages. Their names are those that `sanlock client status`
//! prints.

use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::Resource;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::plan::shared_storage::leases;
use sdm_state::shared_storage::forecasts;
use sdm_state::shared_storage::forecasts::Forecast;
use sdm_state::shared_storage::lockspaces;
use sdm_state::shared_storage::lockspaces::Lockspace;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::shared_storage::leases::Lease;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::work::Owner;

/// The longest list of leases or hosts, so that a message stays small in a large cluster.
const SHOWN_MAX: usize = 100;

/// The size of a lease area in the domains that sdm creates. It is assumed if no worker reports one.
const DEFAULT_ALIGNMENT_BYTES: u64 = 1 << 20;

fn file(path: &str, domain: impl std::fmt::Display, name: &str) -> String {
    format!("{}/{domain}/{name}", path.trim_end_matches('/'))
}

/// The file or LUN that holds the lockspace, and the offset in it.
fn ids(lockspace: Lockspace<'_>) -> (String, u64) {
    match lockspace.layout {
        Some(layout) => (lockspace.path.to_owned(), layout.lockspace_offset),
        None => (file(lockspace.path, lockspace.domain, "dom_md/ids"), 0),
    }
}

/// oVirt keeps the domain lease in the second lease area of `dom_md/leases`.
fn domain_lease_offset(state: &State, domain: DomainId) -> u64 {
    let mut reported = state.workers.values().map(|worker| worker.daemon_details(domain).alignment_bytes);
    reported.find(|bytes| *bytes > 0).unwrap_or(DEFAULT_ALIGNMENT_BYTES)
}

/// The lockspace without its hosts, for lists.
pub(crate) fn lockspace(state: &State, lockspace: Lockspace<'_>) -> v1::Lockspace {
    let workers = lockspaces::joiners(state, lockspace).count() as u64;
    let hosts = || lockspaces::joiners(state, lockspace).filter_map(|row| row.joined(lockspace.domain));
    let joined = hosts().count() as u64;
    let armed = hosts().filter(|host| host.watchdog).count() as u64;
    let io_timeout_s = lockspace.sanlock.io_timeout_s;
    let host_dead_s = lockspace.sanlock.host_dead_s();
    let fencing = match armed {
        0 if joined > 0 => "; no host has a usable watchdog, so none is fenced automatically".to_owned(),
        _ if armed == joined && joined > 0 => format!(", so a silent host is dead after {host_dead_s} s"),
        _ => format!(", so a silent host that has a watchdog is dead after {host_dead_s} s"),
    };
    let (path, offset) = ids(lockspace);
    v1::Lockspace {
        domain: lockspace.name.to_string(),
        name: lockspace.domain.to_string(),
        path,
        offset,
        io_timeout_s,
        host_dead_s,
        workers,
        joined,
        description: format!("{joined} of {workers} workers joined; I/O timeout {io_timeout_s} s{fencing}"),
        hosts: Vec::new(),
    }
}

pub(crate) fn all_lockspaces(state: &State) -> Vec<v1::Lockspace> {
    lockspaces::lockspaces(state).into_iter().take(SHOWN_MAX).map(|found| lockspace(state, found)).collect()
}

/// The live workers' hosts in one lockspace, those with a problem first.
pub(crate) fn hosts_in(state: &State, lockspace: Lockspace<'_>) -> Vec<v1::LockspaceHost> {
    first_hosts(lockspaces::joiners(state, lockspace).map(|worker| host(worker, lockspace)).collect())
}

/// The worker's host in each of its lockspaces. A lost worker reports nothing, so it has none.
pub(crate) fn hosts_of(state: &State, worker: &Worker) -> Vec<v1::LockspaceHost> {
    let own =
        lockspaces::lockspaces(state).into_iter().filter(|found| worker.is_live() && worker.owns_path(found.path));
    first_hosts(own.map(|lockspace| host(worker, lockspace)).collect())
}

fn first_hosts(mut hosts: Vec<v1::LockspaceHost>) -> Vec<v1::LockspaceHost> {
    hosts.sort_by_cached_key(|host| (host.watchdog, host.domain.clone(), host.worker.clone()));
    hosts.truncate(SHOWN_MAX);
    hosts
}

fn host(worker: &Worker, lockspace: Lockspace<'_>) -> v1::LockspaceHost {
    let joined = worker.joined(lockspace.domain);
    let error = worker.join_error(lockspace.domain);
    let (state, detail) = match (joined, &error) {
        (Some(host), _) => {
            let watchdog = match worker.daemon_details(lockspace.domain).late_watchdog_s {
                _ if host.watchdog => "watchdog armed".to_owned(),
                0 => "no watchdog, so no automatic fencing".to_owned(),
                timeout_s => format!("its watchdog takes {timeout_s} s, which is too long for automatic fencing"),
            };
            ("joined", format!("joined with generation {}, {watchdog}", host.generation))
        }
        (None, Some(error)) => ("failed", format!("cannot join: {} [{}]", error.message, error.reason)),
        (None, None) => ("joining", "joining".to_owned()),
    };
    let (path, offset) = ids(lockspace);
    v1::LockspaceHost {
        worker: worker.identity.name.to_string(),
        domain: lockspace.name.to_string(),
        lockspace: lockspace.domain.to_string(),
        path,
        offset,
        host_id: worker.host_id,
        generation: joined.map_or(0, |host| host.generation),
        state: state.to_owned(),
        watchdog: joined.is_some_and(|host| host.watchdog),
        error: error.as_ref().map(v1::Refusal::from),
        description: format!("host id {}: {detail}", worker.host_id),
    }
}

fn lease(state: &State, (owner, worker, lease): (Owner, WorkerId, Lease)) -> Option<v1::StorageLease> {
    let lockspace = lockspaces::lockspace(state, lease.domain)?;
    let named = leases::named(state, owner, lease)?;
    let resource = match named.resource {
        Resource::Volume { volume, .. } => volume.to_string(),
        Resource::Domain => "SDM".to_owned(),
    };
    let (path, offset) = match (named.offset, named.resource) {
        (Some(offset), _) => (lockspace.path.to_owned(), offset),
        (None, Resource::Volume { placement, volume }) => {
            let directory = state.domains.get(&lease.domain)?.location.placement_path(lease.domain, placement)?;
            (format!("{directory}/{volume}.lease"), 0)
        }
        (None, Resource::Domain) => {
            (file(lockspace.path, lease.domain, "dom_md/leases"), domain_lease_offset(state, lease.domain))
        }
    };
    let txn = if let Owner::Step(id) = owner { state.txns.get(&id) } else { None };
    let is_lost = state.workers.get(&worker).is_some_and(|row| !row.is_live());
    let forecast = is_lost.then(|| forecasts::forecast(state, lease));
    let now_ms = state.meta.clock_ms;
    let fence_at_ms = if let Some(Forecast::Due(at_ms)) = forecast { at_ms.max(now_ms + 1) } else { 0 };
    let worker = state.worker_label(worker);
    let host = lease.host;
    let fencing = forecast.map(|forecast| format!("; the worker is lost: {}", forecast.describe(now_ms)));
    Some(v1::StorageLease {
        domain: lockspace.name.to_string(),
        lockspace: lease.domain.to_string(),
        resource,
        path,
        offset,
        host_id: host.id,
        generation: host.generation,
        watchdog: host.watchdog,
        transaction_id: txn.map(|txn| txn.id.to_string()).unwrap_or_default(),
        lock_id: txn.and_then(|txn| txn.lock).map(|id| id.to_string()).unwrap_or_default(),
        fencing: forecast.map_or("not_needed", Forecast::as_str).to_owned(),
        fence_at_ms,
        fence_in_ms: fence_at_ms.saturating_sub(now_ms),
        description: format!(
            "worker {worker}, host id {}, generation {}{}",
            host.id,
            host.generation,
            fencing.unwrap_or_default()
        ),
        worker,
    })
}

/// The leases of one worker or of all, those of lost workers first.
pub(crate) fn leases(state: &State, of: Option<WorkerId>) -> Vec<v1::StorageLease> {
    let mut held: Vec<_> = leases::holders(state).filter(|(_, worker, _)| of.is_none_or(|of| of == *worker)).collect();
    held.sort_by_key(|(_, worker, _)| state.workers.get(worker).is_some_and(Worker::is_live));
    held.into_iter().filter_map(|held| lease(state, held)).take(SHOWN_MAX).collect()
}

pub(crate) fn lease_of(state: &State, txn: &Txn) -> Option<v1::StorageLease> {
    if txn.phase.is_final() {
        return None;
    }
    let (worker, held) = txn.step.as_ref()?.in_place_writer()?;
    lease(state, (Owner::Step(txn.id), worker, held?))
}

/// A last clause on whether sanlock fences the transaction's lost worker. It is empty if no lease applies.
pub(super) fn forecast_suffix(state: &State, txn: &Txn) -> String {
    let forecast = forecasts::forecast_of(state, txn);
    forecast.map(|forecast| format!("; {}", forecast.describe(state.meta.clock_ms))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Command;
    use sdm_state::tables::shared_storage::leases::DaemonDetails;
    use sdm_state::tables::shared_storage::leases::Host;
    use sdm_state::tables::shared_storage::leases::LockspaceReports;
    use sdm_state::tables::shared_storage::leases::Membership;
    use sdm_state::tables::shared_storage::leases::Sanlock;
    use std::collections::BTreeMap;

    #[test]
    fn the_daemons_alignment_and_late_watchdog_are_shown_from_level_9() {
        for (level, offset, watchdog) in [(8, 1 << 20, "no watchdog"), (9, 8 << 20, "watchdog takes 120 s")] {
            let mut sample = Sample::at_level(level);
            let domain = sample.domain("nfs1").clone();
            let joined = Membership::Joined {
                host: Host { id: sample.worker("a").host_id, generation: 1, watchdog: false },
                watched: BTreeMap::new(),
                details: DaemonDetails { alignment_bytes: 8 << 20, late_watchdog_s: 120 },
            };
            let reports = LockspaceReports { sequence: 1, items: [(domain.id, joined)].into() };
            sample.apply(Command::ReportLockspaces { session: sample.session("a"), reports });
            assert_eq!(domain_lease_offset(&sample.state, domain.id), offset);
            let sanlock = Sanlock { io_timeout_s: 10 };
            let lockspace =
                Lockspace { domain: domain.id, name: &domain.name, path: "/srv/nfs1", layout: None, sanlock };
            let description = host(sample.worker("a"), lockspace).description;
            assert!(description.contains(watchdog), "{description}");
        }
    }

    #[test]
    fn the_lockspace_of_a_block_domain_is_at_an_offset_of_its_first_lun() {
        let sample = Sample::with_block_domain();
        let domain = sample.domain("san1");
        let (layout, sanlock) =
            (sdm_state::shared_storage::block::layout(&sample.state, domain.id), Sanlock { io_timeout_s: 10 });
        let lockspace =
            Lockspace { domain: domain.id, name: &domain.name, path: domain.location.path(), layout, sanlock };
        let shown = host(sample.worker("a"), lockspace);
        assert_eq!((shown.path.as_str(), shown.offset), ("/dev/mapper/san1", 8 << 20));
    }
}
