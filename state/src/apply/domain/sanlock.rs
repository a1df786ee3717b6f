//! Turns SANLock on and off for a domain, and gives workers their host ids.
//!
//! ```text
//!  enable   initialize the lease files ──▶ a worker joins ──▶ committed
//!  attach   initialize the lease files ──▶ a worker joins ──▶ it claims the domain under the domain lease
//! ```
//! Both are aborted as soon as every worker has failed to join.

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::plan::shared_storage::leases;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::shared_storage::leases::HOST_ID_MAX;
use crate::tables::shared_storage::leases::HOST_ID_PORTABLE_MAX;
use crate::tables::shared_storage::leases::Membership;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DomainId;
use std::collections::BTreeSet;

/// A restore skips this many host ids, because the old cluster may have given them out after the backup.
const HOST_IDS_SKIPPED_AT_RESTORE: u32 = 32;

/// Gives a host id to each live worker without one, if the cluster has a lockspace. Ids are given out in a cycle, so the
/// id of a removed worker is reused as late as possible. Ids that fit every lockspace come first.
pub(in crate::apply) fn give_host_ids(state: &mut State) {
    if lockspaces::lockspaces(state).is_empty() {
        return;
    }
    let mut taken: BTreeSet<u32> = state.workers.values().map(|worker| worker.host_id).collect();
    let without: Vec<Worker> =
        state.workers.values().filter(|row| row.is_live() && row.host_id == 0).cloned().collect();
    for worker in without {
        let last = state.meta.last_host_id;
        let next_free = |max: u32| (0..max).map(|step| (last + step) % max + 1).find(|id| !taken.contains(id));
        let portable = if state.meta.feature_level >= LEVEL_9 { next_free(HOST_ID_PORTABLE_MAX) } else { None };
        let Some(host_id) = portable.or_else(|| next_free(HOST_ID_MAX)) else { return };
        taken.insert(host_id);
        state.meta.last_host_id = host_id;
        state.put_worker(Worker { host_id, ..worker });
    }
}

pub(in crate::apply) fn skip_host_ids(state: &mut State) {
    if state.meta.last_host_id > 0 {
        state.meta.last_host_id = (state.meta.last_host_id + HOST_IDS_SKIPPED_AT_RESTORE - 1) % HOST_ID_MAX + 1;
    }
}

/// Starts the step that follows the initialization. It waits for a joined worker.
pub(in crate::apply) fn leases_initialized(state: &mut State, context: &mut ApplyContext, mut txn: Txn) {
    if let Some(pending_abort) = txn.pending_abort.clone() {
        return state.abort(context, txn.id, pending_abort, false);
    }
    txn.progress = Progress::START;
    if let Some(domain) = lockspaces::new_lockspace(state, &txn).map(|lockspace| lockspace.domain) {
        forget_join_failures(state, domain);
    }
    state.note(&mut txn, "the lease files are initialized; waiting for a worker to join the lockspace");
    state.start_step(context, txn);
    give_host_ids(state);
}

/// Workers withdraw their reports a moment after a lockspace is turned off. An old failure must not abort the next try.
fn forget_join_failures(state: &mut State, domain: DomainId) {
    if lockspaces::enabled(state, domain).is_some() {
        return;
    }
    let has_failed = |worker: &&Worker| matches!(worker.lockspaces.items.get(&domain), Some(Membership::Failed(_)));
    let failed: Vec<Worker> = state.workers.values().filter(has_failed).cloned().collect();
    for mut worker in failed {
        worker.lockspaces.items.remove(&domain);
        state.put_worker(worker);
    }
}

/// Aborts the transactions that wait for a lockspace which no worker can join.
pub(in crate::apply) fn abort_unjoinable(state: &mut State, context: &mut ApplyContext) {
    for id in state.index.lockspace_txns.clone() {
        let owner = Owner::Step(id);
        let is_waiting = state.work_of(owner).is_some_and(|work| work.attempts == 0);
        if !is_waiting {
            continue;
        }
        let needed = leases::needed_lockspace(state, owner);
        if let Some(Err(refusal)) = needed.map(|lockspace| lockspaces::check_joinable(state, lockspace)) {
            state.abort(context, id, refusal, false);
        }
    }
}

/// Work that is already assigned has no lease in its row, so it is never fenced through one.
pub(in crate::apply) fn commit_enable(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    id: DomainId,
    sanlock: Sanlock,
) {
    if let Some(domain) = state.domains.get(&id).cloned() {
        state.put_domain(Domain { sanlock: Some(sanlock), ..domain });
    }
    txn.step = None;
    state.note(&mut txn, "committed: a worker has joined the lockspace");
    state.end(context, txn, Phase::Committed(Outcome { domain: Some(id), ..Outcome::default() }));
}

/// Hosts will leave the lockspace, which then proves nothing about their earlier writes. So pins lose their leases.
pub(in crate::apply) fn disable(state: &mut State, context: &mut ApplyContext, domain: Domain) {
    for owner in state.index.leased.clone() {
        let is_here = leases::needed_lockspace(state, owner).is_some_and(|lockspace| lockspace.domain == domain.id);
        if !is_here {
            continue;
        }
        let Some(mut work) = state.work_of(owner).cloned() else { continue };
        for pin in work.pins_mut() {
            pin.lease = None;
        }
        work.must_take_lease = false;
        work.unassigned_since_ms = state.meta.clock_ms;
        state.put_work(owner, work);
    }
    grants::drop_leases(state, domain.id);
    state.put_domain(Domain { sanlock: None, ..domain });
    context.workers_changed = true;
}
