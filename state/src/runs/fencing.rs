//! Decides whether sanlock can prove that a VM on a lost host has stopped. It can if QEMU holds a lease for each disk
//! that it writes, because a host that cannot renew its leases kills their holders, or its watchdog resets it.

use super::runs_at;
use crate::shared_storage::forecasts;
use crate::shared_storage::forecasts::Forecast;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use crate::tables::runs::Run;
use crate::tables::runs::RunSide;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::Stage;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use std::collections::BTreeSet;

/// The domains in which a VM may be writing the disk: its own, and the target of a running move.
pub(crate) fn written_domains(state: &State, disk: DiskId) -> impl Iterator<Item = DomainId> {
    let own = state.domain_of_disk(disk);
    let held = state.locks_at(&Resource::Disk(disk)).into_iter().filter(|lock| lock.granted.is_some());
    let txns = held.filter_map(|lock| match lock.owner {
        Owner::Txn(id) => state.txns.get(&id),
        Owner::Session(_) => state.txns.get(&lock.txn?),
    });
    own.into_iter().chain(txns.filter_map(move |txn| match txn.spec.describe().live {
        Some(LiveForm::Move { disk: moved, to }) if moved == disk => Some(to),
        _ => None,
    }))
}

/// The domains in whose lockspace the side's QEMU may hold a lease.
pub(crate) fn leased_domains(state: &State, side: &RunSide) -> BTreeSet<DomainId> {
    side.leased.iter().flat_map(|disk| written_domains(state, *disk)).collect()
}

/// The leases that cover all writes of a lost side. `None` if it can write without one.
pub(crate) fn covering_leases(state: &State, run: &Run, side: &RunSide) -> Option<Vec<Lease>> {
    if !run.is_covered_by_leases(side) {
        return None;
    }
    let lease = |domain| {
        lockspaces::enabled(state, domain).and(side.leases.get(&domain)).map(|host| Lease { domain, host: *host })
    };
    leased_domains(state, side).into_iter().map(lease).collect()
}

/// Whether QEMU may be merging volumes of the VM. A paused guest holds no lease, so sanlock does not kill it, and its job
/// would go on writing the chain under the next QEMU.
pub(crate) fn merges_without_lease(state: &State, run: &Run) -> bool {
    let is_merging = |txn: &Txn| {
        let is_of_run = txn.live().is_some_and(|live| live.vm == run.id && live.run_ended.is_none());
        is_of_run && matches!(txn.live_stage(), Some(Stage::Pull | Stage::Commit))
    };
    state.meta.feature_level >= LEVEL_11 && state.open_txns_from(0).any(is_merging)
}

/// The sides whose worker is lost.
pub fn lost_sides(state: &State) -> impl Iterator<Item = (&Run, &RunSide)> {
    // Most clusters have no lost worker or no VM, and this runs after every entry.
    let is_possible = !state.runs.is_empty() && state.live_workers() < state.workers.len();
    let workers = is_possible.then(|| state.workers.values()).into_iter().flatten();
    workers.filter(|worker| !worker.is_live()).flat_map(|worker| runs_at(state, worker.identity.id))
}

/// Says why the run cannot end yet and how to end it, if one of its hosts is lost.
#[must_use]
pub fn lost_hint(state: &State, run: &Run) -> Option<String> {
    let lost = |side: &RunSide| state.workers.get(&side.worker).filter(|worker| !worker.is_live());
    let (side, worker) = run.sides.iter().find_map(|side| Some((side, lost(side)?)))?;
    let forecasts =
        covering_leases(state, run, side).into_iter().flatten().map(|lease| forecasts::forecast(state, lease));
    // Every lease must end, so the least hopeful one decides.
    let slowest = forecasts.max_by_key(|forecast| match forecast {
        Forecast::Due(at_ms) => (0, *at_ms),
        Forecast::Unknown => (1, 0),
        Forecast::Renews => (2, 0),
        Forecast::NoObserver => (3, 0),
        Forecast::NoWatchdog => (4, 0),
    });
    let forecast = match slowest {
        None => "no automatic fencing, because sanlock leases do not cover the VM's disks".to_owned(),
        Some(_) if merges_without_lease(state, run) => {
            "sanlock cannot fence the VM, because its QEMU can continue a merge without a lease".to_owned()
        }
        Some(forecast) => forecast.describe(state.meta.clock_ms),
    };
    let host = state.host_to_name(side.worker);
    let session = worker.last_session().unwrap_or_default();
    Some(format!(
        "{forecast}; if host {host} is up, start its worker; when you have verified that the host is down: sdm worker \
         confirm-down {host} --session {session} --reason TEXT"
    ))
}
