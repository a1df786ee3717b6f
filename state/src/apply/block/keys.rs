//! Offers each host a key for the SCSI reservations of a domain, and revokes the keys of lost hosts.
//!
//! ```text
//! offered ──▶ registered ──▶ revoking ──▶ revoked
//!    ▲                                       │ the worker is back, and has no disk attached
//!    └─────────────── a new key ─────────────┘
//! ```
//! A host registers only on an order, and only a key that is known to be registered is revoked automatically. So a late
//! registration cannot undo a revocation.

use super::grants;
use crate::apply::ApplyContext;
use crate::index::extents::UnsettledKeys;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::events::Kind;
use crate::tables::shared_storage::extents::Fence;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::reservations::Failures;
use crate::tables::shared_storage::reservations::HostKey;
use crate::tables::shared_storage::reservations::KeyState;
use crate::tables::shared_storage::reservations::Reservation;
use crate::tables::shared_storage::reservations::ReservationTask;
use crate::tables::work::Report;
use sdm_proto::block::LunFaultKind;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;

fn put_reservation(state: &mut State, id: DomainId, reservation: Option<Reservation>) {
    if reservations::of(state, id) == reservation.as_ref() {
        return;
    }
    let Some(mut domain) = state.domains.get(&id).cloned() else { return };
    if let Some(block) = &mut domain.block {
        block.reservation = reservation;
    }
    state.put_domain(domain);
}

fn put_key(state: &mut State, worker: WorkerId, domain: DomainId, key: HostKey) {
    if let Some(mut row) = state.workers.get(&worker).filter(|row| row.keys.get(&domain) != Some(&key)).cloned() {
        row.keys.insert(domain, key);
        state.put_worker(row);
    }
}

/// Changes each key of one worker, or of all workers. A key is removed if `change` returns `None`.
fn change_keys(
    state: &mut State,
    worker: Option<WorkerId>,
    mut change: impl FnMut(&State, DomainId, HostKey) -> Option<HostKey>,
) {
    let rows =
        state.workers.values().filter(|row| !row.keys.is_empty() && worker.is_none_or(|id| id == row.identity.id));
    for row in rows.cloned().collect::<Vec<_>>() {
        let keys =
            row.keys.iter().filter_map(|(domain, key)| Some((*domain, change(state, *domain, key.clone())?))).collect();
        state.put_worker(Worker { keys, ..row });
    }
}

fn lun_count(state: &State, domain: DomainId) -> usize {
    block::layout(state, domain).map_or(0, |layout| layout.luns.len())
}

fn new_key(state: &State, context: &mut ApplyContext, key_state: KeyState) -> HostKey {
    let token = context.next_token(state);
    let value = token.placement(state.cluster_id()).uuid().as_u64_pair().1.max(1);
    HostKey {
        value,
        state: key_state,
        registered_luns: 0,
        token,
        failures: Failures::default(),
        host: None,
        fenced_attempts: None,
    }
}

/// Turning it on again makes all hosts register again, for example after a LUN got new paths.
pub(in crate::apply) fn set_fencing(state: &mut State, context: &mut ApplyContext, domain: DomainId, is_on: bool) {
    let known = reservations::of(state, domain).cloned();
    let reservation = if is_on { known.or_else(|| Some(Reservation::default())) } else { known };
    let failures = Failures::default();
    put_reservation(
        state,
        domain,
        reservation.map(|row| Reservation { is_closing: !is_on, task: None, failures, ..row }),
    );
    if is_on {
        change_keys(state, None, |_, own, mut key| {
            key.failures.needs_operator &= own != domain;
            Some(key)
        });
        renew_all(state, context, domain, 0);
    }
    context.workers_changed = true;
}

/// Makes the hosts of a domain register again on all LUNs except the first `kept`. The LUNs are then reserved again.
pub(super) fn renew_all(state: &mut State, context: &mut ApplyContext, domain: DomainId, kept: usize) {
    let Some(reservation) = reservations::of(state, domain).cloned() else { return };
    put_reservation(state, domain, Some(Reservation { is_reserved: false, task: None, ..reservation }));
    let keys = state.workers.values().filter_map(|row| Some((row.identity.id, row.keys.get(&domain)?.clone())));
    for (worker, mut key) in keys.collect::<Vec<_>>() {
        key.registered_luns = key.registered_luns.min(kept);
        if key.state.is_to_register() && !key.failures.needs_operator {
            key.token = context.next_token(state);
            key.failures = Failures::default();
        }
        put_key(state, worker, domain, key);
    }
}

/// Repairs what a worker's probe has found, as far as that cannot undo another program's decision. A host that registers
/// again is not revoked meanwhile.
pub(in crate::apply) fn repair(state: &mut State, context: &mut ApplyContext, worker: WorkerId, domain: DomainId) {
    let Some(row) = state.workers.get(&worker) else { return };
    let is_settled = reservations::of(state, domain).is_some_and(|row| row.is_reserved && !row.is_closing);
    let Some(key) = row.keys.get(&domain).filter(|key| key.state == KeyState::Registered && is_settled) else { return };
    let has =
        |kind| row.domains.get(&domain).is_some_and(|probe| probe.lun_faults.iter().any(|fault| fault.kind == kind));
    if has(LunFaultKind::KeyRemoved) || has(LunFaultKind::ForeignReservation) {
        return;
    }
    if has(LunFaultKind::NotReserved) {
        renew_all(state, context, domain, 0);
    } else if has(LunFaultKind::PathNotRegistered) {
        put_key(state, worker, domain, HostKey { registered_luns: 0, ..key.clone() });
    }
}

/// A host that has started again has no old writer left, and may have other paths to the LUNs.
pub(in crate::apply) fn host_restarted(state: &mut State, context: &mut ApplyContext, worker: WorkerId) {
    change_keys(state, Some(worker), |state, _, key| {
        Some(match key.state {
            KeyState::Revoking | KeyState::Revoked => key,
            KeyState::Offered | KeyState::Renewing | KeyState::Registered => {
                let failures = if key.failures.needs_operator { key.failures } else { Failures::default() };
                HostKey { value: key.value, failures, ..new_key(state, context, KeyState::Offered) }
            }
        })
    });
}

/// Revokes the registered keys of a host that an operator has confirmed down. A key in any other state could still be
/// registered after its revocation.
pub(in crate::apply) fn revoke_all(state: &mut State, worker: WorkerId) {
    change_keys(state, Some(worker), |state, domain, key| {
        let is_on = reservations::of(state, domain).is_some_and(|row| row.may_be_reserved && !row.is_closing);
        Some(if is_on && key.state == KeyState::Registered { revoking(key) } else { key })
    });
}

fn revoking(key: HostKey) -> HostKey {
    HostKey { state: KeyState::Revoking, fenced_attempts: Some(Vec::new()), ..key }
}

/// Remembers an attempt whose grant has ended without its host's consent.
pub(super) fn note_fenced(state: &mut State, grant: &Grant) {
    let key = state.workers.get(&grant.worker).and_then(|row| row.keys.get(&grant.domain));
    if grant.guest.is_none()
        && let Some(mut key) = key.cloned()
    {
        if let Some(attempts) = &mut key.fenced_attempts {
            attempts.push(grant.attempt);
        }
        put_key(state, grant.worker, grant.domain, key);
    }
}

/// Drops all keys after a restore, because the hosts may have got other keys since the backup.
pub(super) fn forget_all(state: &mut State) {
    change_keys(state, None, |_, _, _| None);
    for domain in reservations::domains(state).collect::<Vec<_>>() {
        put_reservation(state, domain, Some(Reservation { may_be_reserved: true, ..Reservation::default() }));
    }
}

/// Drops the keys of a domain that has left the catalog, or whose LUNs are cleared.
pub(in crate::apply) fn remove(state: &mut State, context: &mut ApplyContext, id: DomainId) {
    put_reservation(state, id, None);
    if !state.workers.values().any(|row| row.keys.contains_key(&id)) {
        return;
    }
    change_keys(state, None, |_, domain, key| (domain != id).then_some(key));
    // Their grants have waited for a revocation.
    let is_down =
        |row: &&Worker| !row.is_live() && state.fenced(row.identity.id, row.last_session().unwrap_or_default());
    for worker in state.workers.values().filter(is_down).map(|row| row.identity.id).collect::<Vec<_>>() {
        grants::fence(state, worker, |_, grant| grant.domain == id);
    }
    context.workers_changed = true;
}

/// Runs in each entry, before work is assigned and after grants are closed.
pub(in crate::apply) fn follow_hosts(state: &mut State, context: &mut ApplyContext) {
    for domain in reservations::domains(state).collect::<Vec<_>>() {
        let hosts = unsettled_hosts(state, domain);
        for worker in &hosts {
            follow_key(state, context, *worker, domain);
        }
        let is_revoking =
            |worker: &WorkerId| reservations::key_state(state, *worker, domain) == Some(KeyState::Revoking);
        let is_reserved =
            reservations::of(state, domain).is_some_and(|row| row.is_reserved && !row.is_closing && row.task.is_none());
        if !is_reserved || hosts.iter().any(is_revoking) {
            follow_task(state, context, domain);
        }
    }
}

/// The hosts for which [`follow_key`] may change something. The list is kept until a worker or a domain changes, so that
/// other entries do not read all workers.
fn unsettled_hosts(state: &mut State, domain: DomainId) -> Vec<WorkerId> {
    let sums = [state.workers.sum(false), state.domains.sum(false)];
    if state.index.unsettled_keys.sums != sums {
        state.index.unsettled_keys = UnsettledKeys { sums, by_domain: imbl::OrdMap::new() };
    }
    if let Some(hosts) = state.index.unsettled_keys.by_domain.get(&domain) {
        return hosts.clone();
    }
    let unsettled = state.workers.values().filter(|row| !is_settled(state, row, domain));
    let hosts: Vec<WorkerId> = unsettled.map(|row| row.identity.id).collect();
    state.index.unsettled_keys.by_domain.insert(domain, hosts.clone());
    hosts
}

/// Whether the rows of the worker and the domain alone show that [`follow_key`] would change nothing.
fn is_settled(state: &State, worker: &Worker, domain: DomainId) -> bool {
    let Some(key) = worker.keys.get(&domain) else { return !needs_first_key(state, worker, domain) };
    let has_same_host = worker.lockspaces.is_unset() || key.host == worker.joined(domain);
    let is_registered = key.state == KeyState::Registered && key.registered_luns >= lun_count(state, domain);
    worker.is_live() && is_registered && has_same_host
}

fn needs_first_key(state: &State, worker: &Worker, domain: DomainId) -> bool {
    // No worker probes a domain whose maps are unknown, but one must take it over.
    let is_restored =
        block::is_unmapped(state, domain) && state.domains.get(&domain).is_some_and(|row| worker.owns(&row.location));
    worker.sees(domain) || (is_restored && worker.is_live())
}

/// Ends the closed grants of a host whose key is revoked.
fn fence_revoked_host(state: &mut State, context: &mut ApplyContext, id: WorkerId, domain: DomainId) {
    // A seal that waits for another worker stays with the fenced one.
    let is_fenced = |_: &State, grant: &Grant| {
        let needs_other_worker = grant.growth().is_some_and(|growth| growth.fence == Fence::NeedsWorker);
        grant.domain == domain && !grant.is_sent && !needs_other_worker
    };
    context.workers_changed |= block::closed_grants(state, id).any(|grant| is_fenced(state, grant));
    grants::fence(state, id, is_fenced);
}

/// Offers a host its first key for a domain, or moves its key to the next state.
fn follow_key(state: &mut State, context: &mut ApplyContext, id: WorkerId, domain: DomainId) {
    if reservations::key_state(state, id, domain) == Some(KeyState::Revoked) {
        fence_revoked_host(state, context, id, domain);
    }
    let Some((worker, reservation)) = state.workers.get(&id).zip(reservations::of(state, domain)) else { return };
    let Some(mut key) = worker.keys.get(&domain).cloned() else {
        if needs_first_key(state, worker, domain) {
            let key_state = if reservation.may_be_reserved { KeyState::Offered } else { KeyState::Renewing };
            let key = new_key(state, context, key_state);
            put_key(state, id, domain, key);
        }
        return;
    };
    // A worker that has just restarted has not reported yet.
    if worker.is_live() && !worker.lockspaces.is_unset() {
        key.host = worker.joined(domain);
    }
    let is_on = reservation.may_be_reserved && !reservation.is_closing;
    let has_guests = || reservations::has_guests(state, id, domain);
    let has_revoker = || {
        state
            .workers
            .values()
            .any(|row| row.is_live() && row.keys.get(&domain).is_some_and(|key| key.state.allows_work()))
    };
    match key.state {
        KeyState::Registered if is_on && reservations::is_revocable(state, worker, domain) => key = revoking(key),
        // A host that missed the reservation must not work before it has registered.
        KeyState::Renewing if !worker.is_live() && !has_guests() => key.state = KeyState::Offered,
        // A lost host stays registered until it returns, so that it can be fenced.
        KeyState::Registered if worker.is_live() && key.registered_luns < lun_count(state, domain) => {
            key.state = KeyState::Renewing;
            key.token = context.next_token(state);
        }
        KeyState::Revoked if worker.is_live() && !has_guests() => {
            key = HostKey { fenced_attempts: key.fenced_attempts, ..new_key(state, context, KeyState::Offered) };
        }
        // No host is left to revoke its key, so it releases its grants itself.
        KeyState::Revoking if worker.is_live() && !has_guests() && !has_revoker() => {
            key.state = KeyState::Offered;
            key.token = context.next_token(state);
            key.registered_luns = 0;
        }
        KeyState::Offered | KeyState::Renewing | KeyState::Registered | KeyState::Revoking | KeyState::Revoked => {}
    }
    put_key(state, id, domain, key);
}

/// Assigns the order that reserves the LUNs, revokes keys or clears the LUNs, if one is due.
fn follow_task(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    let Some(mut reservation) = reservations::of(state, domain).cloned() else { return };
    let with = |is_wanted: fn(KeyState) -> bool| {
        state.workers.values().filter(move |row| row.keys.get(&domain).is_some_and(|key| is_wanted(key.state)))
    };
    let mut able: Vec<_> = with(|key| key == KeyState::Registered).filter(|row| row.is_live()).collect();
    if able.is_empty() && reservation.is_closing {
        if !reservation.may_be_reserved {
            return remove(state, context, domain);
        }
        able = with(KeyState::is_to_register).filter(|row| row.is_live()).collect();
    }
    // A worker whose LUNs hang loses its task.
    if able.iter().any(|row| row.sees(domain)) {
        able.retain(|row| row.sees(domain));
    }
    reservation.task = reservation.task.filter(|task| able.iter().any(|row| row.identity.id == task.worker));
    let revoked: Vec<_> = with(|key| key == KeyState::Revoking).map(|row| row.identity.id).collect();
    // The LUNs of a restored cluster are reserved only when it knows which hosts have guests.
    let must_wait = !reservation.is_reserved
        && (block::is_unmapped(state, domain)
            || state.workers.values().any(|row| reservations::delays_reservation(state, row, domain)));
    let has_work = !reservation.is_reserved || !revoked.is_empty();
    let is_due = reservation.is_closing || (has_work && !must_wait);
    if is_due && reservation.task.is_none() && !able.is_empty() {
        // Each failure passes the task to the next worker.
        let worker = able[reservation.failures.count as usize % able.len()].identity.id;
        reservation.task = Some(ReservationTask { token: context.next_token(state), worker, revoked });
        if !reservation.is_closing {
            reservation.may_be_reserved = true;
        }
    }
    put_reservation(state, domain, Some(reservation));
}

/// Applies the answer to an order on keys. Returns false if the token is not that of such an order on this worker.
pub(in crate::apply) fn reported(
    state: &mut State,
    context: &mut ApplyContext,
    worker: WorkerId,
    token: Token,
    report: &Report,
) -> bool {
    if !report.is_final() {
        return false;
    }
    let Some(row) = state.workers.get(&worker) else { return false };
    let is_task = |domain: &DomainId| {
        reservations::of(state, *domain)
            .and_then(|row| row.task.as_ref())
            .is_some_and(|task| (task.token, task.worker) == (token, worker))
    };
    let offered = row.keys.iter().find(|(_, key)| key.token == token && key.state.is_to_register());
    if let Some((domain, mut key)) = offered.map(|(domain, key)| (*domain, key.clone())) {
        if report.is_result() {
            key.state = KeyState::Registered;
            key.failures = Failures::default();
            key.fenced_attempts = None;
            key.registered_luns = lun_count(state, domain);
        } else {
            key.token = context.next_token(state);
            key.failures = failed(&key.failures, report);
            key.failures.needs_operator = state.meta.feature_level >= LEVEL_11
                && matches!(report, Report::Refused(refusal) if refusal.reason == Reason::ReservationKeyTaken);
        }
        put_key(state, worker, domain, key);
    } else if let Some(domain) = row.keys.keys().copied().find(is_task) {
        task_ended(state, context, domain, report);
    } else {
        return false;
    }
    context.workers_changed = true;
    true
}

fn failed(failures: &Failures, report: &Report) -> Failures {
    let error = if let Report::Failed { message, .. } = report {
        message.clone()
    } else if let Report::Refused(refusal) = report {
        refusal.message.to_string()
    } else {
        "the order was stopped".to_owned()
    };
    Failures { count: failures.count.saturating_add(1), error, needs_operator: false }
}

fn task_ended(state: &mut State, context: &mut ApplyContext, domain: DomainId, report: &Report) {
    let Some(mut reservation) = reservations::of(state, domain).cloned() else { return };
    let Some(task) = reservation.task.take() else { return };
    let is_closing = reservation.is_closing;
    if !report.is_result() {
        let failures = failed(&reservation.failures, report);
        put_reservation(state, domain, Some(Reservation { failures, ..reservation }));
        // The storage may have lost all keys, and a new reservation must not cut off the other hosts.
        let is_key_lost = matches!(report, Report::Refused(refusal) if refusal.reason == Reason::ReservationKeyLost);
        if is_closing || is_key_lost {
            renew_all(state, context, domain, 0);
        }
        return;
    }
    if is_closing {
        return remove(state, context, domain);
    }
    put_reservation(
        state,
        domain,
        Some(Reservation { is_reserved: true, failures: Failures::default(), ..reservation }),
    );
    for worker in task.revoked {
        change_keys(state, Some(worker), |_, own, key| {
            Some(if own == domain { HostKey { state: KeyState::Revoked, ..key } } else { key })
        });
        let evidence = reservations::evidence(state, worker, domain).unwrap_or_default();
        state.emit_event(Kind::WorkerFenced, format!("worker/{}", state.worker_label(worker)), None, evidence);
    }
}
