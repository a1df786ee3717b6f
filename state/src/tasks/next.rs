//! Derives the next action of a task. A step that lacks only a restarting worker, or the space of garbage, waits for it.

use super::Need;
use super::builds;
use super::demand::Demand;
use super::drains;
use super::repairs;
use crate::apply::tasks::restarts::LACKS_WORKER;
use crate::apply::tasks::restarts::may_return;
use crate::apply::tasks::restarts::may_wait;
use crate::dry_run::Terms;
use crate::plan::conditions::Intent;
use crate::plan::tasks::space;
use crate::plan::tasks::space::amount_of;
use crate::plan::tasks::vms::remaining_steps;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::tasks::Action;
use crate::tables::tasks::Amount;
use crate::tables::tasks::Awaited;
use crate::tables::tasks::Goal;
use crate::tables::tasks::NextStep;
use crate::tables::tasks::Task;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// What the leader does for a task.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    Propose(Action),
    /// It reads the domain's accepted LUNs, and then proposes the task's end.
    Read(DomainId),
}

/// `None` while the task has an open step, is paused or waits.
#[must_use]
pub fn next(state: &State, txn: &Txn) -> Option<Next> {
    let (goal, task) = txn.spec.goal().zip(txn.task())?;
    if txn.phase != Phase::Running || task.step.is_some() {
        return None;
    }
    let action = match need(state, goal, task) {
        Err(refusal) => Action::Fail(refusal),
        Ok(Need::End(left)) => Action::End { left, report: Vec::new() },
        Ok(Need::Upload(remaining)) => start_wait(task, Awaited::Client, Some(remaining))?,
        Ok(Need::Collection(domain)) => start_wait(task, Awaited::Garbage(domain), None)?,
        Ok(Need::Metadata) => start_wait(task, Awaited::Metadata, None)?,
        Ok(Need::Release { domain, otherwise }) if task.has_waited(Awaited::Garbage(domain)) => {
            Action::End { left: otherwise, report: Vec::new() }
        }
        Ok(Need::Release { domain, .. }) => start_wait(task, Awaited::Garbage(domain), None)?,
        Ok(Need::Step(_) | Need::Reading(_)) if txn.paused => return None,
        Ok(Need::Reading(domain)) => return Some(Next::Read(domain)),
        Ok(Need::Step(step)) => match obstacle(state, txn, &step) {
            Some(awaited) => start_wait(task, awaited, Some(step.remaining))?,
            None => Action::Begin(step),
        },
    };
    Some(Next::Propose(action))
}

fn need(state: &State, goal: &Goal, task: &Task) -> Result<Need, Refusal> {
    match goal {
        Goal::Build(build) => builds::need(state, build, task),
        Goal::Drain(drain) => drains::need(state, drain, task),
        Goal::Repair(repair) => repairs::need(state, *repair, task, task.has_waited(Awaited::Metadata)),
        Goal::Accept(accept) if task.done.steps > 0 => Ok(Need::Reading(accept.domain)),
        Goal::Accept(accept) => {
            let spec = Spec::Domain(DomainChange::Accept(accept.clone()));
            Ok(Need::step(state, spec, Amount { steps: 2, bytes: 0 }, false))
        }
        Goal::MoveVm { .. } | Goal::DeleteVmSnapshot { .. } | Goal::RevertVm { .. } => {
            let mut steps = remaining_steps(state, goal);
            // A second power-off would not end a VM that the first one has left running. The revert then says so.
            if task.done.steps > 0 {
                steps.retain(|step| !matches!(step, Spec::Vm(_)));
            }
            let remaining = amount_of(state, &steps);
            Ok(match steps.into_iter().next() {
                Some(spec) => Need::step(state, spec, remaining, remaining.steps == 1),
                None => Need::End(Vec::new()),
            })
        }
    }
}

/// `None` if the task already waits for that.
fn start_wait(task: &Task, awaited: Awaited, remaining: Option<Amount>) -> Option<Action> {
    let is_waiting = task.wait.as_ref().is_some_and(|wait| wait.awaited == awaited);
    (!is_waiting).then_some(Action::Wait { awaited, remaining })
}

/// What the step should wait for, because it would be refused now and may be possible soon.
fn obstacle(state: &State, txn: &Txn, step: &NextStep) -> Option<Awaited> {
    let (goal, task) = txn.spec.goal().zip(txn.task())?;
    let terms = Terms { under: task.under, intent: Intent::of_step(goal, txn.discards_saves), ..Terms::default() };
    let check_space = |_| {
        let mut demand = Demand::default();
        demand.add(state, &step.spec, &terms, 1);
        demand.check(state)
    };
    let refusal = state.dry_run_with(&step.spec, &terms).and_then(check_space).err();
    let lacks_space = refusal.as_ref().is_some_and(|refusal| refusal.reason == Reason::NoSpace);
    let full_domain = if lacks_space { space::written_domain(state, &step.spec) } else { task.lacks_space };
    if let Some(domain) = full_domain {
        let awaited = Awaited::Garbage(domain);
        let is_releasing = drains::is_releasing(state, domain) && !task.has_waited(awaited);
        if drains::is_collecting(state, domain) || is_releasing {
            return Some(awaited);
        }
    }
    let refusal = refusal?;
    (may_wait(goal, task, &refusal) && may_return(state)).then_some(Awaited::Worker)
}

/// The action after the leader has failed to read accepted LUNs. `None` if it should only try again.
#[must_use]
pub fn after_failure(task: &Task, refusal: Refusal) -> Option<Action> {
    let is_temporary = matches!(refusal.class, Class::Unavailable | Class::Timeout) || refusal.is_any(&LACKS_WORKER);
    if is_temporary && !task.has_waited(Awaited::Worker) {
        return start_wait(task, Awaited::Worker, None);
    }
    Some(Action::Fail(refusal))
}

/// The garbage that the leader should collect at once, because a drain has made it or the task waits for it.
#[must_use]
pub fn collectable(state: &State, txn: &Txn) -> Vec<Token> {
    let awaited = txn.task().and_then(|task| task.wait.as_ref()).map(|wait| wait.awaited);
    let domain = match (awaited, txn.spec.goal()) {
        (Some(Awaited::Garbage(domain)), _) => domain,
        (_, Some(Goal::Drain(drain))) => drain.domain,
        (Some(Awaited::Client | Awaited::Worker | Awaited::Metadata) | None, _) => return Vec::new(),
    };
    if state.check_reachable(domain).is_err() || block::is_busy_deleting(state, domain) {
        return Vec::new();
    }
    let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX);
    drains::due_garbage(state, domain).filter(|row| state.is_collectable(row)).map(|row| row.id).take(most).collect()
}
