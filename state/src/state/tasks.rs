//! Indexes and finds tasks.

use crate::index::changed_rows::Touched;
use crate::index::deadlines;
use crate::state::State;
use crate::tables::tasks::DiskSource;
use crate::tables::tasks::Drain;
use crate::tables::tasks::Goal;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DomainId;
use sdm_proto::vm::VmSeed;

/// Call before the row of a task changes.
pub(super) fn index_task(state: &mut State, txn: &Txn) {
    if let Some(old) = state.txns.get(&txn.id).and_then(deadlines::of_task) {
        state.index.due.remove(&old);
    }
    state.index.due.extend(deadlines::of_task(txn));
    if txn.phase.is_final() {
        state.index.open_tasks.remove(&txn.id);
    } else {
        state.index.open_tasks.insert(txn.id);
    }
    state.touch(Touched::Tasks);
}

/// The tasks that wait for their locks or run.
pub fn open_tasks(state: &State) -> impl Iterator<Item = &Txn> {
    state.index.open_tasks.iter().filter_map(|id| state.txns.get(id))
}

/// The step that a task has open.
#[must_use]
pub fn open_step<'s>(state: &'s State, task: &Txn) -> Option<&'s Txn> {
    state.txns.get(&task.task()?.step?.id)
}

/// The task that moves all disks out of the domain.
pub(crate) fn drain_of(state: &State, domain: DomainId) -> Option<&Txn> {
    open_tasks(state).find(
        |txn| matches!(txn.spec.goal(), Some(Goal::Drain(Drain { domain: own, lun: None, .. })) if *own == domain),
    )
}

/// The seed that the step writes, if it creates that disk of a VM.
pub(crate) fn seed_of(state: &State, step: &Txn) -> Option<VmSeed> {
    let txn = state.txns.get(&step.task_id?)?;
    let build = txn.spec.goal()?.build()?;
    let seed = build.seed.as_ref()?;
    let next = build.disks.get(txn.task()?.disks.len())?;
    if next.source != DiskSource::Seed || !matches!(step.spec, Spec::CreateDisk { .. }) {
        return None;
    }
    seed.for_vm(build.vms.get(txn.task()?.defined)?, step.id.to_string()).ok()
}
