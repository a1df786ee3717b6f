//! Invariants of pauses, rate limits, queued attempts and job slots.

use crate::job_control::SpeedLimit;
use crate::job_control::SpeedLimits;
use crate::job_control::job_work;
use crate::job_control::limits_on;
use crate::plan::job_slots;
use crate::state::State;
use std::collections::BTreeMap;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    for txn in state.txns.values() {
        if txn.paused && (txn.phase.is_final() || txn.job_id().is_none()) {
            violations.push(format!("transaction {} is paused, but has no job", txn.id));
        }
        if txn.job.is_some_and(|id| id != txn.began_index) {
            violations.push(format!("the job of transaction {} would not be found by its id after it ends", txn.id));
        }
    }
    limits_hold(state, violations);
    queued_jobs_have_reason_to_wait(state, violations);
    if let Some(owner) = state.next_to_send() {
        violations.push(format!("the attempt of {owner:?} is queued, but its workers have room"));
    }
}

fn queued_jobs_have_reason_to_wait(state: &State, violations: &mut Vec<String>) {
    for txn in state.open_txns_from(0) {
        let owner = State::work_owner(txn);
        let Some(work) = state.work_of(owner).filter(|work| work.queued.is_some()) else { continue };
        let may_wait = job_work(state, txn).is_some() && !job_slots::is_urgent(state, owner);
        if !may_wait || txn.paused || work.attempt.is_some() {
            violations.push(format!("transaction {} is queued for a job slot, but must not wait", txn.id));
        }
    }
    let choices: Vec<_> = state.index.job_slots.heads().filter_map(|owner| state.choose_worker(owner)).collect();
    // A free slot may be reserved for a pull.
    let has_pull = choices.iter().any(|choice| choice.source_worker.is_some());
    for choice in choices {
        if !has_pull && !state.is_full(choice.worker) {
            violations.push(format!("a job is queued, but worker {} has a free slot", choice.worker));
        }
    }
}

fn limits_hold(state: &State, violations: &mut Vec<String>) {
    let speed_limits = SpeedLimits::new(state);
    let mut sums = BTreeMap::new();
    for txn in state.open_txns_from(0) {
        let SpeedLimit::Limited(share) = speed_limits.of(txn) else { continue };
        for limit in limits_on(state, txn) {
            // A job gets at least 1, however many share the limit.
            *sums.entry(limit).or_insert(0_u128) += u128::from(share.rate.0.saturating_sub(1));
        }
    }
    for ((scope, limit), sum) in sums.into_iter().filter(|((_, limit), sum)| *sum >= u128::from(limit.0)) {
        violations
            .push(format!("the jobs of {scope:?} get more than {sum} bytes per second, but its limit is {limit}"));
    }
}
