//! Converts a task to its API message, and adds up the progress of its steps.

use prost::Message as _;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::step_of_request;
use sdm_state::tables::tasks::Awaited;
use sdm_state::tables::tasks::Build;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::Leftover;
use sdm_state::tables::tasks::Origin;
use sdm_state::tables::tasks::Task;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tasks::Preview;
use sdm_state::tasks::open_step;

/// `None` for any other transaction.
pub(in crate::present) fn task(state: &State, txn: &Txn) -> Option<v1::Task> {
    let (goal, task) = txn.spec.goal().zip(txn.task())?;
    let report = v1::Task::decode(&task.report[..]).unwrap_or_default();
    let is_final = txn.phase.is_final();
    let mut shown = v1::Task {
        steps_done: task.done.steps,
        steps_total: task.done.steps + task.remaining.steps,
        done_bytes: task.done.bytes,
        total_bytes: task.done.bytes.saturating_add(task.remaining.bytes),
        step_id: task.step.map(|step| step.id.to_string()).unwrap_or_default(),
        left: task.left.iter().map(leftover).collect(),
        recovered: report.recovered,
        ..of_goal(goal, if is_final { task.defined } else { 0 })
    };
    shown.notes.extend(task.notes.iter().map(ToString::to_string).chain(report.notes));
    if !is_final && let Some(build) = goal.build() {
        shown.uploads_left = uploads_left(build, task);
        shown.upload = upload(state, txn, build, task);
    }
    Some(shown)
}

pub(crate) fn task_preview(state: &State, goal: &Goal, preview: &Preview) -> v1::Task {
    let moved = preview.moves.iter().filter_map(|disk| state.disks.get(disk));
    v1::Task {
        steps_total: preview.steps,
        total_bytes: preview.bytes,
        left: preview.left.iter().map(leftover).collect(),
        moves: moved.map(|disk| v1::TaskMove { disk_id: disk.id.to_string(), disk: disk.name.to_string() }).collect(),
        ..of_goal(goal, usize::MAX)
    }
}

/// The fields that do not change. It lists the first `vms` of a build's VMs.
fn of_goal(goal: &Goal, vms: usize) -> v1::Task {
    if let Goal::Drain(drain) = goal {
        return v1::Task { notes: drain.notes.iter().map(ToString::to_string).collect(), ..Default::default() };
    }
    let Some(build) = goal.build() else { return v1::Task::default() };
    let vm = |(round, name): (usize, &String)| {
        let name_of = |disk| build.disk_name(round, disk).ok().map(String::from);
        let disks = build.disks.iter().filter(|disk| !build.is_seed(disk)).filter_map(name_of).collect();
        let seed = build.disks.iter().find(|disk| build.is_seed(disk)).and_then(name_of).unwrap_or_default();
        v1::TaskVm { name: name.clone(), disks, seed }
    };
    let replaced = build.replacement().into_iter().flat_map(|replacement| &replacement.old_disks);
    v1::Task {
        notes: build.notes.iter().map(ToString::to_string).collect(),
        vms: build.vms.iter().enumerate().take(vms).map(vm).collect(),
        point: if let Origin::Restore { point, .. } = &build.origin { point.to_string() } else { String::new() },
        replaced_disks: replaced.map(|(_, name)| name.to_string()).collect(),
        ..Default::default()
    }
}

fn leftover(item: &Leftover) -> v1::TaskLeftover {
    v1::TaskLeftover { kind: item.kind.clone(), name: item.name.clone(), cause: Some((&item.cause).into()) }
}

fn uploads_left(build: &Build, task: &Task) -> u32 {
    let count =
        |skipped| build.disks.iter().skip(skipped).filter(|disk| matches!(disk.source, DiskSource::Upload(_))).count();
    let later_rounds = build.rounds().saturating_sub(task.defined + 1);
    u32::try_from(count(task.disks.len()) + count(0) * later_rounds).unwrap_or(u32::MAX)
}

fn upload(state: &State, txn: &Txn, build: &Build, task: &Task) -> Option<v1::TaskUpload> {
    let is_open = open_step(state, txn).is_some_and(|step| matches!(step.spec, Spec::ImportDisk { .. }));
    if !is_open && awaited(task) != Some(Awaited::Client) {
        return None;
    }
    let disk = build.disks.get(task.disks.len())?;
    Some(v1::TaskUpload {
        position: u32::try_from(task.disks.len()).ok()?,
        name: build.disk_name(task.defined, disk).ok()?.into(),
        domain_id: disk.domain.to_string(),
    })
}

pub(super) fn awaited(task: &Task) -> Option<Awaited> {
    Some(task.wait.as_ref()?.awaited)
}

/// The transaction whose work shows what this one does now: the step of a task or of a sync, or else itself.
pub(crate) fn acting<'s>(state: &'s State, txn: &'s Txn) -> &'s Txn {
    open_step(state, txn).or_else(|| step_of_request(state, txn)).unwrap_or(txn)
}

/// Such as "step 2 of 5".
pub(super) fn position(task: &Task) -> String {
    let number = task.done.steps + 1;
    format!("step {number} of {}", number.max(task.done.steps + task.remaining.steps))
}

/// What a running task without a step waits for.
pub(super) fn wait_text(state: &State, txn: &Txn, task: &Task) -> String {
    match awaited(task) {
        Some(Awaited::Client) => "the data of the next disk from the client".to_owned(),
        _ if txn.paused => "a request to resume the job".to_owned(),
        Some(Awaited::Worker) => "the return of a worker that the next step needs".to_owned(),
        Some(Awaited::Metadata) => "a worker to rewrite the metadata".to_owned(),
        Some(Awaited::Garbage(domain)) => {
            format!("the deletion of old copies in domain {}", crate::present::domain_label(state, domain))
        }
        None if matches!(txn.spec.goal(), Some(Goal::Accept(_))) && task.done.steps > 0 => {
            "the leader to read the disks on the LUNs".to_owned()
        }
        None => "the leader to begin the next step".to_owned(),
    }
}

/// Turns the progress that a worker reports for the [`acting`] transaction into that of the whole one.
pub(crate) fn whole_progress(state: &State, txn: &Txn) -> impl Fn(v1::JobProgress) -> v1::JobProgress + use<> {
    let of_step = super::live::whole_progress(state, acting(state, txn));
    let outer =
        txn.task().and_then(|task| Some((task.step?.bytes, task.done.bytes, task.remaining.bytes, position(task))));
    move |progress| {
        let progress = of_step(progress);
        let Some((step_bytes, done_bytes, remaining_bytes, position)) = &outer else { return progress };
        // A worker also counts holes, so only its fraction applies to the step's estimate.
        let total = u128::from(progress.total_bytes.max(1));
        let whole = |bytes: u64| {
            let part = u128::from(*step_bytes) * u128::from(bytes).min(total) / total;
            done_bytes.saturating_add(u64::try_from(part).unwrap_or(0))
        };
        v1::JobProgress {
            done_bytes: whole(progress.done_bytes),
            checkpoint_bytes: whole(progress.checkpoint_bytes),
            total_bytes: done_bytes.saturating_add(*remaining_bytes),
            phase: format!("{position}, {}", progress.phase),
            ..progress
        }
    }
}
