//! Decides when a lost host may be fenced by SCSI reservations, and reads the progress of that (docs/adr/0033).

use crate::shared_storage::block;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::leases::HostState;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::shared_storage::reservations::KeyState;
use crate::tables::shared_storage::reservations::Reservation;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::ExpectedKeys;
use std::collections::BTreeMap;

/// `None` unless the domain is fenced by reservations.
pub fn of(state: &State, domain: DomainId) -> Option<&Reservation> {
    state.domains.get(&domain)?.block.as_ref()?.reservation.as_ref()
}

/// The domains that are fenced by reservations.
pub(crate) fn domains(state: &State) -> impl Iterator<Item = DomainId> + '_ {
    state.index.extents.pools.keys().copied().filter(|id| of(state, *id).is_some())
}

pub fn key_state(state: &State, worker: WorkerId, domain: DomainId) -> Option<KeyState> {
    Some(state.workers.get(&worker)?.keys.get(&domain)?.state)
}

/// The keys that the worker's probes are to find, for each domain in which it has one and that may be reserved.
pub fn expected_keys(state: &State, worker: WorkerId) -> BTreeMap<DomainId, ExpectedKeys> {
    let mut expected = BTreeMap::new();
    for (domain, own) in state.workers.get(&worker).into_iter().flat_map(|row| &row.keys) {
        let is_on = of(state, *domain).is_some_and(|row| row.may_be_reserved && !row.is_closing);
        if !is_on || !own.state.allows_work() || state.meta.feature_level < LEVEL_10 {
            continue;
        }
        let keys = state.workers.values().filter_map(|row| row.keys.get(domain));
        let all = keys.filter(|key| key.state != KeyState::Revoked).map(|key| key.value).collect();
        expected.insert(*domain, ExpectedKeys { own: own.value, all });
    }
    expected
}

/// Whether the grant ends only when its host's key is revoked.
pub(crate) fn awaits_revocation(state: &State, grant: &Grant) -> bool {
    key_state(state, grant.worker, grant.domain) == Some(KeyState::Revoking)
        && !grant.is_sent
        && block::is_closed(state, grant)
}

pub(crate) fn grants_of(state: &State, worker: WorkerId, domain: DomainId) -> impl Iterator<Item = &Grant> {
    let grants = state.index.extents.grants_by_worker.get(worker).filter_map(|id| state.grants.get(&id));
    grants.filter(move |grant| grant.domain == domain)
}

/// Whether the host has a disk of the domain attached.
pub(crate) fn has_guests(state: &State, worker: WorkerId, domain: DomainId) -> bool {
    grants_of(state, worker, domain).any(Grant::is_open_for_guest)
}

/// The places in lockspaces of the lost hosts whose keys are registered and whose guests may still run.
pub(crate) fn watched_leases(state: &State) -> impl Iterator<Item = Lease> + '_ {
    let lost =
        move |domain| state.workers.values().filter(|worker| !worker.is_live()).map(move |worker| (worker, domain));
    domains(state).flat_map(lost).filter_map(|(worker, domain)| watched_lease(state, worker, domain))
}

fn watched_lease(state: &State, worker: &Worker, domain: DomainId) -> Option<Lease> {
    let host = worker.keys.get(&domain).filter(|key| key.state == KeyState::Registered)?.host?;
    let is_watched = lockspaces::enabled(state, domain).is_some() && has_guests(state, worker.identity.id, domain);
    is_watched.then_some(Lease { domain, host })
}

/// Whether a registered key is to be revoked without an operator. A host with guests keeps it for as long as it renews its
/// lease on the LUN, because it is then only cut off from the members.
pub(crate) fn is_revocable(state: &State, worker: &Worker, domain: DomainId) -> bool {
    let id = worker.identity.id;
    if worker.is_live() {
        return false;
    }
    if !has_guests(state, id, domain) {
        return grants_of(state, id, domain).any(|grant| !grant.is_sent);
    }
    watched_lease(state, worker, domain).is_some_and(|lease| {
        let views = lockspaces::views(state, lease).filter(|(_, view)| view.generation == lease.host.generation);
        let seen: Vec<HostState> = views.map(|(_, view)| view.state).collect();
        let has_stopped_renewing = seen.contains(&HostState::Silent) || seen.contains(&HostState::Dead);
        has_stopped_renewing && !seen.contains(&HostState::Live)
    })
}

/// Whether a reservation would now cut this host off from its work, because it has not registered yet.
pub fn delays_reservation(state: &State, worker: &Worker, domain: DomainId) -> bool {
    let key = worker.keys.get(&domain);
    match key.map(|key| key.state) {
        Some(KeyState::Revoking | KeyState::Revoked) => false,
        // A lost host has no extents on a new LUN, but the storage may have lost its key.
        Some(KeyState::Registered) => {
            key.is_some_and(|key| key.registered_luns == 0) && has_guests(state, worker.identity.id, domain)
        }
        Some(KeyState::Renewing) if worker.is_live() => true,
        Some(KeyState::Renewing | KeyState::Offered) | None => has_guests(state, worker.identity.id, domain),
    }
}

/// Whether a fenced host's old guests or attempts could write again once the reservation is gone.
pub(crate) fn depends_on_reservation(state: &State, worker: &Worker, domain: DomainId) -> bool {
    let is_down = !worker.is_live() && state.fenced(worker.identity.id, worker.last_session().unwrap_or_default());
    !is_down
        && worker.keys.get(&domain).is_some_and(|key| key.state != KeyState::Revoking && key.fenced_attempts.is_some())
}

/// Describes the proof that the host can no longer write to the domain, if there is one.
pub(crate) fn evidence(state: &State, worker: WorkerId, domain: DomainId) -> Option<String> {
    if key_state(state, worker, domain) != Some(KeyState::Revoked) {
        return None;
    }
    let row = state.domains.get(&domain)?;
    Some(format!(
        "the storage fenced worker {} in domain {}: its reservation key is revoked",
        state.worker_label(worker),
        row.name
    ))
}

/// Whether the worker's row must stay, because its key is being revoked or its host must not get a new one unchecked.
pub(crate) fn needs_worker(state: &State, worker: &Worker) -> bool {
    worker
        .keys
        .iter()
        .any(|(domain, key)| key.state == KeyState::Revoking || depends_on_reservation(state, worker, *domain))
}
