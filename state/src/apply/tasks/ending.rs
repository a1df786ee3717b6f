//! Ends a task. A failed one takes back what it can, and its refusal says what stays.

use super::put_task;
use crate::apply::ApplyContext;
use crate::apply::block::luns::set_draining;
use crate::apply::block::trust;
use crate::plan::domain::block_domains::empty_luns;
use crate::plan::plan_deletion;
use crate::plan::tasks::vms::has_snapshot;
use crate::runs;
use crate::shared_storage::block;
use crate::shared_storage::luns;
use crate::state::State;
use crate::state::tasks::open_step;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::tasks::Amount;
use crate::tables::tasks::Drain;
use crate::tables::tasks::Goal;
use crate::tables::tasks::Leftover;
use crate::tables::tasks::Repair;
use crate::tables::tasks::Task;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Firmware;

/// The most objects that a refusal names as remaining.
const NAMED_MAX: usize = 64;

/// `last` is the outcome of the last step.
pub(super) fn commit(state: &mut State, context: &mut ApplyContext, mut txn: Txn, last: &Outcome) {
    let mut outcome = match txn.spec.goal() {
        Some(Goal::RevertVm { .. }) => last.clone(),
        Some(Goal::Accept(accept)) => Outcome { domain: Some(accept.domain), ..Outcome::default() },
        Some(Goal::Repair(Repair::Disk(disk))) => state.outcome_of_disk(*disk),
        Some(Goal::Repair(Repair::Domain(domain))) => Outcome { domain: Some(*domain), ..Outcome::default() },
        Some(Goal::Build(_) | Goal::MoveVm { .. } | Goal::DeleteVmSnapshot { .. } | Goal::Drain(_)) | None => {
            Outcome::default()
        }
    };
    if let Some(task) = txn.progress.task_mut() {
        outcome.bytes = task.copied_bytes;
        task.remaining = Amount::default();
        task.disks.clear();
    }
    end_trust(state, context, &txn);
    state.note(&mut txn, "committed");
    state.end(context, txn, Phase::Committed(outcome));
}

/// Ends a task that has no step left.
pub(super) fn end(state: &mut State, context: &mut ApplyContext, mut txn: Txn, left: &[Leftover], report: &[u8]) {
    let Some(task) = txn.progress.task_mut() else { return };
    task.left = left.to_vec();
    task.report = report.to_vec();
    let Some(first) = left.first() else { return commit(state, context, txn, &Outcome::default()) };
    // A mark that has not emptied its LUN for lack of space would leave the domain without any.
    task.owns_mark &= task.failures.values().any(|failure| failure.refusal.reason == Reason::NoSpace);
    let message = format!("the drain has left {} {}: {}", first.kind, first.name, first.cause.message);
    let mut refusal = Refusal::new(Class::Precondition, Reason::DomainInUse, message).hint(first.cause.hint.clone());
    for other in left.iter().skip(1).take(BLOCKERS_SHOWN) {
        refusal = refusal.blocker(&other.kind, &other.name, other.cause.message.clone());
    }
    fail(state, context, txn, refusal);
}

/// The leader's reading of accepted LUNs changes the catalog, and cannot be stopped.
pub(in crate::apply) fn check_abortable(txn: &Txn) -> Result<(), Refusal> {
    let has_relabeled = txn.task().is_some_and(|task| task.done.steps > 0);
    if !matches!(txn.spec.goal(), Some(Goal::Accept(_))) || !has_relabeled || txn.phase.is_final() {
        return Ok(());
    }
    let message = format!("cannot abort task {}, because it has relabeled the LUNs and now reads their disks", txn.id);
    Err(Refusal::new(Class::Precondition, Reason::TxnGoesForward, message).hint(format!("sdm txn watch {}", txn.id)))
}

/// Aborts a running task. It keeps its locks until its step has ended.
pub(in crate::apply) fn abort(state: &mut State, context: &mut ApplyContext, mut txn: Txn, refusal: Refusal) {
    // A second abort of the step could defeat its reading of a volume's size.
    if txn.pending_abort.is_some() {
        return;
    }
    let Some(step) = open_step(state, &txn) else { return fail(state, context, txn, refusal) };
    let step_id = step.id;
    let can_abort_step = !step.is_irreversible() && step.pending_abort.is_none();
    state.note(&mut txn, format!("an abort is recorded: {}", refusal.message));
    txn.pending_abort = Some(refusal.clone());
    put_task(state, txn);
    if can_abort_step {
        state.abort(context, step_id, refusal, true);
    }
}

/// The task must have no open step.
pub(super) fn fail(state: &mut State, context: &mut ApplyContext, mut txn: Txn, refusal: Refusal) {
    delete_new_disks(state, context, &mut txn);
    if let (Some(Goal::Drain(Drain { domain, lun: Some(lun), .. })), Some(task)) = (txn.spec.goal(), txn.task()) {
        // Another request may be removing the LUN.
        let is_idle = state.locks_at(&empty_luns().0).is_empty();
        if task.owns_mark && is_idle && !state.is_domain_locked(*domain) {
            set_draining(state, context, *domain, lun, false);
        }
    }
    end_trust(state, context, &txn);
    state.note(&mut txn, format!("aborted: {refusal}"));
    state.end(context, txn, Phase::Aborted(refusal));
}

fn end_trust(state: &mut State, context: &mut ApplyContext, txn: &Txn) {
    if let Some((Goal::Repair(Repair::Domain(domain)), task)) = txn.spec.goal().zip(txn.task())
        && task.done.steps > 0
        && txn.pending_abort.is_none()
    {
        trust::end(state, context, *domain);
    }
}

/// No guest has written these disks, so they bypass the trash. A disk that a definition has named meanwhile stays.
fn delete_new_disks(state: &mut State, context: &mut ApplyContext, txn: &mut Txn) {
    let mut kept = Vec::new();
    for disk in txn.task().map(|task| task.disks.clone()).unwrap_or_default() {
        let Some(domain) = state.domain_of_disk(disk) else { continue };
        if plan_deletion(state, disk, None).is_ok() && !state.is_domain_locked(domain) {
            state.delete_disk_with_retention(context, txn, disk, 0);
        } else {
            kept.push(disk);
        }
    }
    if let Some(task) = txn.progress.task_mut() {
        task.disks = kept;
    }
}

/// Completes the row of a task that has its outcome, also if a restore of the cluster has aborted it.
pub(in crate::apply) fn txn_ended(state: &State, txn: &mut Txn) {
    let (Spec::Task(goal), Some(task)) = (&mut txn.spec, txn.progress.task_mut()) else { return };
    if let Phase::Aborted(refusal) = &mut txn.phase {
        refusal.message = format!("{}; {}", refusal.message, remains(state, goal, task)).into();
    }
    task.step = None;
    task.wait = None;
    task.failures.clear();
    // Thousands of finished transactions are kept, and the history must have no secrets.
    if let Goal::Build(build) = &mut **goal {
        build.xml = Default::default();
        build.firmware = Firmware::default();
        if let Some(seed) = &mut build.seed {
            **seed = Default::default();
        }
    }
}

fn listed(names: impl IntoIterator<Item = String>) -> String {
    let mut names = Vec::from_iter(names);
    let more = names.len().saturating_sub(NAMED_MAX);
    names.truncate(NAMED_MAX);
    if more > 0 {
        names.push(format!("{more} more"));
    }
    if names.is_empty() { "no disk".to_owned() } else { names.join(", ") }
}

/// Says what a failed task has changed for good.
fn remains(state: &State, goal: &Goal, task: &Task) -> String {
    let names = |disks: Vec<DiskId>| listed(disks.into_iter().map(|disk| runs::disk_name_or_id(state, disk)));
    match goal {
        Goal::Build(build) => {
            let mut parts = Vec::new();
            if task.defined > 0 {
                let vms = build.vms.iter().take(task.defined).cloned();
                parts.push(format!("these VMs are complete and stay: {}", listed(vms)));
            }
            if !task.disks.is_empty() {
                parts.push(format!(
                    "these new disks stay, because something else uses them or locks their domain: {}",
                    names(task.disks.clone())
                ));
            }
            if parts.is_empty() { "no new disk or VM stays".to_owned() } else { parts.join("; ") }
        }
        Goal::MoveVm { disks, to, .. } => {
            let (moved, others) = disks.iter().partition(|disk| state.domain_of_disk(**disk) == Some(*to));
            format!("in the target: {}; not moved: {}", names(moved), names(others))
        }
        Goal::DeleteVmSnapshot { snapshots, name, .. } => {
            let is_kept =
                |disk: &DiskId| snapshots.iter().any(|(own, id)| own == disk && has_snapshot(state, *disk, *id));
            let (kept, deleted) = snapshots.iter().map(|(disk, _)| *disk).partition(is_kept);
            format!("snapshot {name} is gone from {}, and stays on {}", names(deleted), names(kept))
        }
        Goal::RevertVm { vm, .. } if state.runs.contains(vm) => "no disk was reverted".to_owned(),
        Goal::RevertVm { .. } => "the VM is off, and no disk was reverted".to_owned(),
        Goal::Drain(drain) => drain_remains(state, drain),
        Goal::Accept(accept) if block::is_accepting(state, accept.domain) => {
            "the domain cannot be used until `sdm domain accept` is repeated".to_owned()
        }
        Goal::Accept(_) => "no domain is waiting for this acceptance".to_owned(),
        Goal::Repair(_) if task.done.steps == 0 => "no metadata of a disk was rewritten".to_owned(),
        Goal::Repair(Repair::Domain(domain)) if block::refuse_outdated(state, *domain).is_err() => {
            "the domain takes no work until a repair has rewritten the records of all legal disks".to_owned()
        }
        Goal::Repair(_) => "what was rewritten stays".to_owned(),
    }
}

fn drain_remains(state: &State, drain: &Drain) -> String {
    let moved = "the disks that have moved stay where they are";
    let Some(lun) = &drain.lun else { return moved.to_owned() };
    if luns::is_draining(state, drain.domain, &lun.wwid) {
        format!("{moved}, and the LUN gets no new data until `sdm domain drain` with --cancel")
    } else {
        format!("{moved}, and the LUN is not marked as draining")
    }
}
