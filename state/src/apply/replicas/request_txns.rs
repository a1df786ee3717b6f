//! Keeps the transaction of a sync, a prune or a deletion open until the replica's task ends, so that it has the
//! task's outcome. It holds no lock meanwhile, because the task's steps take their own.

use crate::apply::ApplyContext;
use crate::state::State;
use crate::state::replicas::step_of_request;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaChange;
use crate::tables::replicas::ReplicaTask;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

pub(super) fn keep_open(state: &mut State, context: &mut ApplyContext, mut txn: Txn) {
    if let Some(lock) = txn.lock.take() {
        state.give_back(context, lock);
    }
    state.put_txn(txn);
}

/// The open transaction that has started the task.
pub(super) fn of_task<'s>(state: &'s State, task: &ReplicaTask) -> Option<&'s Txn> {
    state.txns.get(&task.id).filter(|txn| txn.awaits_replica())
}

/// Ends the transaction of a task that has ended.
pub(super) fn end(state: &mut State, replica: &Replica, task: &ReplicaTask) {
    let Some(txn) = of_task(state, task).cloned() else { return };
    let refusal = failure(&txn, replica, task);
    finish(state, txn, refusal);
}

/// Ends the transaction of the task that a removal of the replica replaces. Only a sync with its point has done its work.
pub(super) fn end_replaced(state: &mut State, replica: &Replica, removal: TxnId) {
    let Some(task) = &replica.task else { return };
    let Some(txn) = of_task(state, task).cloned() else { return };
    if replica.points.iter().any(|point| point.sync == task.id) {
        return finish(state, txn, None);
    }
    let message = format!("transaction {removal} removes replica {} instead", replica.name);
    let replaced = Refusal::new(Class::Aborted, Reason::Aborted, message).hint(format!("sdm txn watch {removal}"));
    finish(state, txn, Some(task.error.clone().unwrap_or(replaced)));
}

fn finish(state: &mut State, mut txn: Txn, refusal: Option<Refusal>) {
    let Some(mut refusal) = refusal else {
        state.note(&mut txn, "committed");
        return state.finish(txn, Phase::Committed(Outcome::default()));
    };
    // The wait of a step is over, and not that of this transaction. A client tells the two apart by the class.
    if refusal.class == Class::Timeout {
        refusal.class = Class::Aborted;
    }
    state.note(&mut txn, format!("aborted: {refusal}"));
    state.finish(txn, Phase::Aborted(refusal));
}

fn failure(txn: &Txn, replica: &Replica, task: &ReplicaTask) -> Option<Refusal> {
    let Spec::Replica { name, change } = &txn.spec else { return None };
    if task.error.is_some() {
        return task.error.clone();
    }
    match change {
        ReplicaChange::Sync { .. } if replica.points.iter().all(|point| point.sync != task.id) => {
            let message = format!("the sync has ended, but replica {name} does not have its point");
            Some(Refusal::new(Class::Aborted, Reason::PointNotFound, message).hint(format!("sdm replica show {name}")))
        }
        // A prune fails only if no point has gone.
        ReplicaChange::Set { policy, .. }
            if policy.drop.is_empty() && replica.points.len() >= task.progress.points_before =>
        {
            task.cleanup_error.clone()
        }
        ReplicaChange::Delete if replica.targets().next().is_some() => {
            let message = format!("replica {name} still has disks that could not be deleted");
            let kept =
                Refusal::new(Class::Aborted, Reason::ReplicaBusy, message).hint(format!("sdm replica delete {name}"));
            Some(task.cleanup_error.clone().unwrap_or(kept))
        }
        ReplicaChange::Sync { .. }
        | ReplicaChange::Set { .. }
        | ReplicaChange::Create { .. }
        | ReplicaChange::Promote
        | ReplicaChange::PromoteVm(_)
        | ReplicaChange::Delete => None,
    }
}

/// A prune and a deletion have given up points when they began.
pub(in crate::apply) fn check_abortable(txn: &Txn) -> Result<(), Refusal> {
    let Spec::Replica { name, change } = &txn.spec else { return Ok(()) };
    if !txn.awaits_replica() || matches!(change, ReplicaChange::Sync { .. }) {
        return Ok(());
    }
    let message = format!("cannot abort transaction {}, because it has begun to delete points", txn.id);
    let hint = format!("`sdm replica show {name}` names its current step, which can be aborted");
    Err(Refusal::new(Class::Precondition, Reason::TxnGoesForward, message).hint(hint))
}

/// Ends a sync without its point. Its cleanup still runs, and a sync that has its point commits.
pub(in crate::apply) fn abort(state: &mut State, context: &mut ApplyContext, mut txn: Txn, refusal: Refusal) {
    let Spec::Replica { name, .. } = &txn.spec else { return };
    let lacks_point = state.replicas.get(name).is_some_and(|replica| replica.pending_point().is_some());
    if !lacks_point || txn.pending_abort.is_some() {
        return;
    }
    let step = step_of_request(state, &txn).filter(|step| !step.is_irreversible() && step.pending_abort.is_none());
    let step = step.map(|step| step.id);
    state.note(&mut txn, format!("an abort is recorded: {}", refusal.message));
    txn.pending_abort = Some(refusal.clone());
    state.put_txn(txn);
    if let Some(step) = step {
        state.abort(context, step, refusal, true);
    }
}

/// The recorded abort, with which the task's next step is refused.
pub(super) fn pending_abort(state: &State, task: &ReplicaTask) -> Option<Refusal> {
    task.point.as_ref()?;
    of_task(state, task)?.pending_abort.clone()
}
