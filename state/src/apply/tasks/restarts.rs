//! Tells whether a step of a task lacks only a worker that is restarting. Such a step must not fail its task.

use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::tasks::Awaited;
use crate::tables::tasks::Goal;
use crate::tables::tasks::Task;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// How long a worker that has just started may take to probe its domains.
const PROBE_WAIT_MS: u64 = 30_000;
/// The refusals that the restart of a worker causes.
pub(crate) const LACKS_WORKER: [Reason; 4] =
    [Reason::DomainUnreachable, Reason::NoCommonWorker, Reason::NoWorkerForPath, Reason::WorkerLost];

/// Whether a worker was lost recently, or has started and not probed all its domains yet.
pub(crate) fn may_return(state: &State) -> bool {
    state.workers.values().any(|worker| {
        let age_ms = state.meta.clock_ms.saturating_sub(worker.since_ms);
        if !worker.is_live() {
            return age_ms < state.meta.settings.unassigned_max_ms;
        }
        let is_unprobed = |domain: &Domain| worker.owns(&domain.location) && !worker.domains.contains_key(&domain.id);
        age_ms < PROBE_WAIT_MS && state.domains.values().any(is_unprobed)
    })
}

/// Whether the task may wait for a worker after this refusal of a step.
pub(crate) fn may_wait(goal: &Goal, task: &Task, refusal: &Refusal) -> bool {
    // The lost host of one VM must not hold up the other disks of a drain.
    if refusal.reason == Reason::WorkerLost && matches!(goal, Goal::Drain(_)) {
        return false;
    }
    refusal.is_any(&LACKS_WORKER) && !task.has_waited(Awaited::Worker)
}

/// The refusal that the step would get now, if a returning worker may remove its cause.
pub(super) fn passing_refusal(state: &State, txn: &Txn, step: &Spec) -> Option<Refusal> {
    if !may_return(state) {
        return None;
    }
    let (goal, task) = txn.spec.goal().zip(txn.task())?;
    let own_lock = task.under.and_then(|under| state.lock_of_token(&under).ok()).map(|lock| lock.id);
    let check_start = |_| state.check_start(&Txn { discards_saves: txn.discards_saves, ..state.draft(step, 0) });
    let checked = state.plan_admitted(step, own_lock).and_then(check_start);
    checked.err().filter(|refusal| may_wait(goal, task, refusal))
}
