//! Takes the actions that the leader has derived for a task: begins its steps and its waits.

use super::ending;
use super::put_task;
use super::restarts::passing_refusal;
use crate::apply::ApplyContext;
use crate::command::Begin;
use crate::plan::tasks::builds;
use crate::plan::tasks::space::step_bytes;
use crate::state::State;
use crate::tables::reply::Reply;
use crate::tables::tasks::Action;
use crate::tables::tasks::Awaited;
use crate::tables::tasks::Build;
use crate::tables::tasks::NewDisk;
use crate::tables::tasks::NextStep;
use crate::tables::tasks::OpenStep;
use crate::tables::tasks::Wait;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// How long hosts may take to release garbage, and to return the extents of a draining LUN.
const RELEASE_WAIT_MS: u64 = 20_000;

/// Runs when a task has its locks. The leader derives its first action.
pub(in crate::apply) fn start(state: &mut State, mut txn: Txn) {
    state.note(&mut txn, "locks granted");
    put_task(state, txn);
}

/// Opens a transaction that the cluster has decided on. `refusal` is what a member has found on the storage.
pub(in crate::apply) fn begin_step(
    state: &mut State,
    context: &mut ApplyContext,
    step: Txn,
    begin: &Begin,
    refusal: Option<&Refusal>,
) -> Reply {
    match refusal {
        Some(refusal) => state.refuse(context, step, refusal.clone()),
        None => state.open_txn(context, step, begin),
    }
    Reply::Txn(begin.id)
}

/// The task, if it runs and has no open step.
fn idle_task(state: &State, id: TxnId) -> Option<&Txn> {
    let txn = state.txns.get(&id)?;
    (txn.phase == Phase::Running && txn.task()?.step.is_none()).then_some(txn)
}

pub(in crate::apply) fn advance(
    state: &mut State,
    context: &mut ApplyContext,
    (id, sequence): (TxnId, u64),
    unix_ms: u64,
    action: &Action,
) -> Result<Reply, Refusal> {
    let is_current = |txn: &&Txn| txn.task().is_some_and(|task| task.sequence == sequence);
    let Some(txn) = idle_task(state, id).filter(is_current).cloned() else { return Ok(Reply::Done) };
    match action {
        // A worker can restart after the leader has derived the step.
        Action::Begin(next) if passing_refusal(state, &txn, &next.spec).is_some() => wait(state, txn, Awaited::Worker),
        Action::Begin(next) => return begin_next(state, context, txn, unix_ms, next),
        Action::Wait { awaited, remaining } => {
            let mut txn = txn;
            if let (Some(task), Some(remaining)) = (txn.progress.task_mut(), remaining) {
                task.remaining = *remaining;
            }
            wait(state, txn, *awaited);
        }
        Action::End { left, report } => ending::end(state, context, txn, left, report),
        Action::Fail(refusal) => ending::fail(state, context, txn, refusal.clone()),
    }
    Ok(Reply::Txn(id))
}

fn begin_next(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    unix_ms: u64,
    next: &NextStep,
) -> Result<Reply, Refusal> {
    // The limit on open transactions does not apply, because open tasks could otherwise block each other for good.
    let id = TxnId::derive("task step", &[txn.id.bytes(), &context.entropy, &state.meta.applied_index.to_be_bytes()]);
    let Some(task) = txn.progress.task_mut() else { return Ok(Reply::Done) };
    task.remaining = next.remaining;
    // After an interrupted removal, the LUN's header may lack the LUN, so its extents must stay closed.
    task.owns_mark &= !matches!(next.spec, Spec::Domain(DomainChange::Reduce { .. }));
    let begin = Begin {
        initiator: txn.initiator.clone(),
        reason: txn.reason.clone(),
        lock_wait_ms: task.lock_wait_ms,
        under: task.under,
        labels: next.labels.clone(),
        ..Begin::internal(id, next.spec.clone(), unix_ms)
    };
    let step = link_step(state, txn, &begin, OpenStep { id, bytes: next.bytes, is_last: next.is_last });
    Ok(begin_step(state, context, step, &begin, next.refusal.as_ref()))
}

/// Records the step in its task, and returns the step's new row.
fn link_step(state: &mut State, mut txn: Txn, begin: &Begin, open: OpenStep) -> Txn {
    let mut step = state.new_txn(begin);
    step.task_id = Some(txn.id);
    step.discards_saves = txn.discards_saves;
    step.objects.push(format!("txn/{}", txn.id));
    if step.job_id().is_some() {
        step.limit = txn.limit;
        step.paused = txn.paused;
    }
    if let Some(task) = txn.progress.task_mut() {
        task.step = Some(open);
        task.wait = None;
    }
    put_task(state, txn);
    step
}

/// The task, if it waits for an import.
fn awaiting_client(state: &State, id: TxnId) -> Option<&Txn> {
    let txn = idle_task(state, id)?;
    (txn.task()?.wait.as_ref()?.awaited == Awaited::Client).then_some(txn)
}

fn next_disk(txn: &Txn) -> Option<(&Build, &NewDisk)> {
    let build = txn.spec.goal()?.build()?;
    Some((build, build.disks.get(txn.task()?.disks.len())?))
}

/// The import that the task waits for, with the estimates of its request.
fn expected_import(txn: &Txn) -> Option<Spec> {
    let (build, disk) = next_disk(txn)?;
    builds::creation(build, txn.task()?.defined, disk).ok()
}

pub(in crate::apply) fn begin_upload(
    state: &mut State,
    context: &mut ApplyContext,
    id: TxnId,
    begin: &Begin,
) -> Result<Reply, Refusal> {
    if let Some(repeated) = state.admit(begin)? {
        return Ok(repeated);
    }
    if let Phase::Aborted(refusal) = &state.known_txn(id)?.phase {
        return Err(refusal.clone());
    }
    let txn = awaiting_client(state, id);
    let expected = txn.and_then(expected_import);
    let is_expected = match (&expected, &begin.spec) {
        (Some(Spec::ImportDisk { name, domain, .. }), Spec::ImportDisk { name: sent, domain: target, .. }) => {
            name == sent && domain == target
        }
        (Some(_) | None, _) => false,
    };
    let (Some(txn), Some(expected), true) = (txn.cloned(), expected, is_expected) else {
        let message = format!("task {id} does not wait for the data of this disk");
        return Err(
            Refusal::new(Class::Precondition, Reason::TaskExpectsNoData, message).hint(format!("sdm txn show {id}"))
        );
    };
    if let Some(refusal) = passing_refusal(state, &txn, &begin.spec) {
        let message = format!("{}; a worker may be restarting", refusal.message);
        return Err(Refusal::new(Class::Precondition, Reason::WorkerRestarting, message).hint("repeat the request"));
    }
    let mut txn = txn;
    let bytes = step_bytes(state, &begin.spec);
    if let Some(task) = txn.progress.task_mut() {
        let others = task.remaining.bytes.saturating_sub(step_bytes(state, &expected));
        task.remaining.bytes = others.saturating_add(bytes);
    }
    let labels = next_disk(&txn).map(|(_, disk)| disk.labels.clone()).unwrap_or_default();
    let begin = Begin { labels, ..begin.clone() };
    let step = link_step(state, txn, &begin, OpenStep { id: begin.id, bytes, is_last: false });
    Ok(begin_step(state, context, step, &begin, None))
}

fn wait(state: &mut State, mut txn: Txn, awaited: Awaited) {
    let duration_ms = match awaited {
        Awaited::Client => state.meta.settings.peer_absence_max_ms,
        Awaited::Worker | Awaited::Metadata => state.meta.settings.unassigned_max_ms,
        Awaited::Garbage(_) => RELEASE_WAIT_MS,
    };
    if let Some(task) = txn.progress.task_mut() {
        task.wait = Some(Wait { awaited, until_ms: Some(state.meta.clock_ms.saturating_add(duration_ms)) });
    }
    put_task(state, txn);
}

pub(in crate::apply) fn renew(state: &mut State, id: TxnId) -> Reply {
    if let Some(txn) = awaiting_client(state, id).cloned() {
        wait(state, txn, Awaited::Client);
    }
    Reply::Done
}

/// Runs at the deadline of a wait. Unless the task has waited for its client, the leader then continues without the
/// awaited event.
pub(in crate::apply) fn end_wait(state: &mut State, context: &mut ApplyContext, id: TxnId) {
    if let Some(txn) = awaiting_client(state, id).cloned() {
        let seconds = state.meta.settings.peer_absence_max_ms / 1000;
        let message = format!("no client sent the data of the next disk for {seconds} s");
        let refusal =
            Refusal::new(Class::Aborted, Reason::SourceGone, message).hint("repeat the command under a new request id");
        return ending::fail(state, context, txn, refusal);
    }
    let Some(mut txn) = state.txns.get(&id).cloned() else { return };
    if let Some(wait) = txn.progress.task_mut().and_then(|task| task.wait.as_mut()) {
        wait.until_ms = None;
        put_task(state, txn);
    }
}
