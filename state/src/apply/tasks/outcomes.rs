//! Records the outcome of a step in its task, in the entry that ends the step.

use super::ending;
use super::put_task;
use crate::apply::ApplyContext;
use crate::apply::room;
use crate::plan::tasks::space;
use crate::state::State;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::tasks::Build;
use crate::tables::tasks::FATAL_TO_DRAIN;
use crate::tables::tasks::Failure;
use crate::tables::tasks::Goal;
use crate::tables::tasks::Origin;
use crate::tables::tasks::Task;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::capacity_note;

pub(in crate::apply) fn step_ended(state: &mut State, context: &mut ApplyContext, id: TxnId) {
    let Some(step) = state.txns.get(&id).cloned() else { return };
    let Some(mut txn) = step.task_id.and_then(|task| state.txns.get(&task)).cloned() else { return };
    let is_drain = matches!(txn.spec.goal(), Some(Goal::Drain(_)));
    let build = if let Spec::Task(goal) = &txn.spec { goal.build() } else { None };
    let lock = txn.lock;
    let Some(task) = txn.progress.task_mut() else { return };
    let Some(open) = task.step.take() else { return };
    let was_repeated = task.lacks_space.take().is_some();
    let mut failure = None;
    match &step.phase {
        Phase::Committed(outcome) => {
            task.remaining.steps = task.remaining.steps.saturating_sub(1);
            task.remaining.bytes = task.remaining.bytes.saturating_sub(open.bytes);
            task.done.steps += 1;
            task.done.bytes = task.done.bytes.saturating_add(open.bytes);
            task.copied_bytes = task.copied_bytes.saturating_add(outcome.bytes);
            if let Some((build, lock)) = build.zip(lock) {
                note_capacity(state, build, task, &step.spec, outcome);
                follow_build(state, context, (task, lock), &step.spec, outcome);
            }
            if let Spec::RelocateDisk { disk, .. } = step.spec {
                task.failures.remove(&disk);
            }
            task.owns_mark |= matches!(step.spec, Spec::Domain(DomainChange::Drain { .. }));
            state.note(&mut txn, format!("step {id} committed: {}", step.summary));
            if open.is_last {
                return ending::commit(state, context, txn, outcome);
            }
        }
        Phase::Aborted(refusal) | Phase::Refused(refusal) => {
            task.lacks_space = if was_repeated { None } else { room::make_for_step(state, &step, refusal) };
            if task.lacks_space.is_none() {
                let refusal = space::with_holders_of(state, &step.spec, refusal.clone());
                match step.spec.describe().disk {
                    Some(disk) if is_drain && !refusal.is_any(&FATAL_TO_DRAIN) => record_failure(task, disk, &refusal),
                    Some(_) | None => failure = Some(refusal),
                }
            }
            state.note(&mut txn, format!("step {id} failed: {}: {}", step.summary, refusal.message));
        }
        Phase::Waiting { .. } | Phase::Running => return,
    }
    // The step's own refusal can say more, such as how to finish an aborted merge.
    match failure.or_else(|| txn.pending_abort.clone()) {
        Some(refusal) => ending::fail(state, context, txn, refusal),
        None => put_task(state, txn),
    }
}

fn record_failure(task: &mut Task, disk: DiskId, refusal: &Refusal) {
    let tries = task.failures.get(&disk).map_or(0, |earlier| earlier.tries) + 1;
    task.failures.insert(disk, Failure { tries, refusal: Refusal { blockers: Vec::new(), ..refusal.clone() } });
}

fn note_capacity(state: &State, build: &Build, task: &mut Task, step: &Spec, outcome: &Outcome) {
    let (Spec::ImportDisk { name, .. }, Some(new)) = (step, build.disks.get(task.disks.len())) else { return };
    let Some(leaf) = outcome.disk.and_then(|disk| state.chain(disk).last()) else { return };
    if new.size_min == 0 {
        return;
    }
    if build.origin != Origin::Create {
        task.notes.extend(capacity_note(name.as_str(), leaf.virtual_size, new.size_min).map(Into::into));
    } else if leaf.virtual_size > new.size_min {
        let size = bytes_text(leaf.virtual_size);
        task.notes.push(format!("{name} has {size}, because its image is larger than the requested size").into());
    }
}

/// A new disk joins the task's lock set, which cannot conflict, because the disk's id is new. The definition of its
/// VM releases the disk.
fn follow_build(
    state: &mut State,
    context: &mut ApplyContext,
    (task, lock): (&mut Task, u64),
    step: &Spec,
    outcome: &Outcome,
) {
    let Some(mut held) = state.locks.get(&lock).cloned() else { return };
    let creates_disk = matches!(
        step,
        Spec::CloneLinked { .. } | Spec::CopyDisk { .. } | Spec::CreateDisk { .. } | Spec::ImportDisk { .. }
    );
    if creates_disk && let Some(disk) = outcome.disk {
        task.disks.push(disk);
        held.resources.insert(Resource::Disk(disk), Mode::Exclusive);
    } else if let Spec::Definition { .. } = step {
        task.defined += 1;
        context.released.push(held.clone());
        for disk in std::mem::take(&mut task.disks) {
            held.resources.remove(&Resource::Disk(disk));
        }
    }
    state.put_lock(held);
}
