//! Applies the workers' reports on lockspaces, and fences leased work whose host sanlock shows to be gone.
//!
//! Work is fenced if its worker is lost, its host had a watchdog, and a live, joined worker sees the host's generation
//! dead or free, or sees a later generation. A generation never returns, so an old report cannot become wrong.

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::domain::sanlock::abort_unjoinable;
use crate::command::SessionRef;
use crate::plan::shared_storage::leases;
use crate::shared_storage::lockspaces;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use crate::tables::shared_storage::leases::DaemonDetails;
use crate::tables::shared_storage::leases::HostState;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::shared_storage::leases::LockspaceReports;
use crate::tables::shared_storage::leases::Membership;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::failpoint;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;

/// The pause after LEASE_HELD. It is short, so that work continues soon after sanlock frees the lease.
const LEASE_RETRY_MS: u64 = 3_000;

/// The LEASE_HELD failures that do not count as attempts. They take ten minutes, in which any dead holder's lease expires.
const LEASE_RETRIES_MAX: u64 = 200;

pub(in crate::apply) fn report_lockspaces(
    state: &mut State,
    context: &mut ApplyContext,
    session: SessionRef,
    reports: &LockspaceReports,
) -> Result<Reply, Refusal> {
    let id = state.worker_of(session)?;
    let worker = state.workers.get(&id).filter(|worker| reports.sequence > worker.lockspaces.sequence);
    let Some(worker) = worker.cloned() else { return Ok(Reply::Done) };
    let mut lockspaces = reports.clone();
    for membership in lockspaces.items.values_mut() {
        if let Membership::Joined { watched, details, .. } = membership {
            if state.meta.feature_level < LEVEL_9 {
                // An older member would drop the field, and its rows would differ.
                *details = DaemonDetails::default();
            }
            for view in watched.values_mut().filter(|view| view.dead_at_ms > 0) {
                view.dead_at_ms = view.dead_at_ms.saturating_add(state.meta.clock_ms);
            }
        }
    }
    let worker = Worker { lockspaces, ..worker };
    follow_generation(state, &worker);
    state.put_worker(worker);
    abort_unjoinable(state, context);
    context.workers_changed = true;
    Ok(Reply::Done)
}

/// A host that joins again without a reboot still has its page cache, so its pins move to the new generation.
fn follow_generation(state: &mut State, worker: &Worker) {
    for owner in state.index.leased.clone() {
        let Some(mut work) = state.work_of(owner).cloned() else { continue };
        for pin in work.pins_mut().filter(|pin| pin.worker == worker.identity.id) {
            let current = pin.lease.and_then(|lease| Some(Lease { host: worker.joined(lease.domain)?, ..lease }));
            if current.is_some() {
                pin.lease = Lease::covering(pin.lease, current);
            }
        }
        if state.work_of(owner) != Some(&work) {
            state.put_work(owner, work);
        }
    }
}

/// Describes the report that proves that the lease's host can no longer write, if there is one.
pub(in crate::apply) fn evidence(state: &State, worker: WorkerId, lease: Lease) -> Option<String> {
    if let Some(evidence) = reservations::evidence(state, worker, lease.domain) {
        return Some(evidence);
    }
    let host = lease.host;
    let is_proof = || host.watchdog || failpoint::skips("plant.fence-without-watchdog");
    let mut views = lockspaces::views(state, lease);
    let (observer, view) =
        views.find(|(_, view)| is_proof() && (view.shows_end_of(host) || failpoint::skips("plant.fence-live-host")))?;
    let seen = match view.state {
        _ if view.generation > host.generation => format!("replaced by generation {}", view.generation),
        HostState::Free => "free".to_owned(),
        HostState::Unknown | HostState::Live | HostState::Silent | HostState::Dead => "dead".to_owned(),
    };
    Some(format!(
        "sanlock fenced worker {} in domain {}: worker {} sees host {} generation {} {seen}",
        state.worker_label(worker),
        lockspaces::lockspace(state, lease.domain)?.name,
        observer.identity.name,
        host.id,
        host.generation
    ))
}

/// Ends the leased work of hosts that are gone. Their attachments and their other work stay as they are.
pub(in crate::apply) fn fence_gone_hosts(state: &mut State, context: &mut ApplyContext) {
    let proven = |(owner, worker, lease)| Some((owner, worker, evidence(state, worker, lease)?));
    let gone: Vec<(Owner, WorkerId, String)> = leases::lost_holders(state).filter_map(proven).collect();
    for (owner, worker, evidence) in gone {
        let object = format!("worker/{}", state.worker_label(worker));
        state.emit_event(Kind::WorkerFenced, object, state.txn_of(owner), evidence.clone());
        if state.txn_of(owner).is_none() {
            state.settle_late_work(context, owner, worker);
        } else if state.writes_in_place(owner) {
            state.fence_attempt(context, owner, &evidence);
        } else {
            state.release_pin(context, owner, &evidence);
        }
        // The watchdog stops only a process that holds a lease.
        grants::fence(state, worker, |state, grant| {
            grant.lease.is_some_and(|lease| self::evidence(state, worker, lease).is_some())
        });
        // The work has waited long enough, so it is assigned in this entry.
        let waits = state.txn_of(owner).is_some() && state.index.pending.contains(&owner);
        if waits && let Some(work) = state.work_of(owner).cloned() {
            state.put_work(owner, Work { retry_at_ms: 0, ..work });
        }
    }
}

/// An operator's confirmation can be wrong. If another worker can take the lease, the work ends only after it has.
pub(in crate::apply) fn require_leases_of(state: &mut State, worker: WorkerId) {
    let held = leases::holders(state).filter(|(owner, holder, lease)| {
        *holder == worker && state.txn_of(*owner).is_some() && lockspaces::has_joined_worker(state, lease.domain)
    });
    for owner in held.map(|(owner, ..)| owner).collect::<Vec<_>>() {
        if let Some(work) = state.work_of(owner).cloned() {
            state.put_work(owner, Work { must_take_lease: true, ..work });
        }
    }
}

/// Records that an attempt failed with LEASE_HELD. Returns the pause, unless the failure counts as an attempt.
pub(super) fn wait_for_lease(owner: Owner, work: &mut Work) -> Option<u64> {
    let waits = work.advances < LEASE_RETRIES_MAX;
    // The holder may be an earlier attempt of this work, which was fenced by mistake. Once these failures count, the
    // count no longer shows that there was such an attempt.
    work.must_take_lease |= waits && matches!(owner, Owner::Step(_)) && work.counted_attempts() > 1;
    work.advances += u64::from(waits);
    waits.then_some(LEASE_RETRY_MS)
}
