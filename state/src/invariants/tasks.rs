//! Invariants of tasks.

use crate::plan::tasks::task_lock;
use crate::state::State;
use crate::state::tasks::open_step;
use crate::state::tasks::open_tasks;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::txn::Phase;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    for txn in open_tasks(state) {
        let Some(task) = txn.task() else {
            violations.push(format!("task {} has no progress", txn.id));
            continue;
        };
        let step = open_step(state, txn).filter(|step| !step.phase.is_final() && step.task_id == Some(txn.id));
        if task.step.is_some() != step.is_some() {
            violations.push(format!("task {} names a step that is not open", txn.id));
        }
        if step.is_none() && txn.pending_abort.is_some() {
            violations.push(format!("task {} delays its abort, but has no step", txn.id));
        }
        let held = txn.lock.and_then(|id| state.locks.get(&id));
        for disk in &task.disks {
            if held.and_then(|lock| lock.resources.get(&Resource::Disk(*disk))) != Some(&Mode::Exclusive) {
                violations.push(format!("task {} does not lock its new disk {disk}", txn.id));
            }
        }
    }
    for step in state.open_txns_from(0) {
        let Some(id) = step.task_id else { continue };
        let task = state.txns.get(&id).filter(|task| task.phase == Phase::Running);
        if task.and_then(|task| open_step(state, task)).is_none_or(|open| open.id != step.id) {
            violations.push(format!("step {} has outlived its task", step.id));
        }
    }
}

/// Whether the later lock set is that of a step, and the earlier one that of its task.
pub(super) fn is_lock_of_step(state: &State, earlier: u64, later: u64) -> bool {
    let Some(lock) = state.locks.get(&later) else { return false };
    let step = match lock.owner {
        LockOwner::Txn(id) => state.txns.get(&id),
        LockOwner::Session(_) => None,
    };
    step.and_then(|step| task_lock(state, step)).is_some_and(|held| held.id == earlier)
}
