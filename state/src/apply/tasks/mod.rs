//! Changes tasks (docs/adr/0044).
//!
//! - `restarts`: the steps that lack only a restarting worker.
//! - `actions`: begins steps and waits.
//! - `outcomes`: records how a step has ended, and passes disks to and from the task's lock set.
//! - `ending`: commits a task, or takes it back.

mod actions;
mod ending;
mod outcomes;
pub(crate) mod restarts;

use crate::state::State;
use crate::tables::txn::Txn;

pub(in crate::apply) use actions::advance;
pub(in crate::apply) use actions::begin_step;
pub(in crate::apply) use actions::begin_upload;
pub(in crate::apply) use actions::end_wait;
pub(in crate::apply) use actions::renew;
pub(in crate::apply) use actions::start;
pub(in crate::apply) use ending::abort;
pub(in crate::apply) use ending::check_abortable;
pub(in crate::apply) use ending::txn_ended;
pub(in crate::apply) use outcomes::step_ended;

/// Stores a changed task, and so voids the actions that were derived from its earlier row.
fn put_task(state: &mut State, mut txn: Txn) {
    if let Some(task) = txn.progress.task_mut() {
        task.sequence += 1;
    }
    state.put_txn(txn);
}
