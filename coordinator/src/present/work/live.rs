//! Describes transactions on running VMs: the current stage, what it waits for, the effect of an abort, and the
//! progress of a move over both of its jobs.

use super::next_action::NextAction;
use super::next_action::retry;
use super::next_action::suggest;
use super::transaction::current_job;
use super::transaction::current_work;
use crate::present::seconds_until;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::live::Live;
use sdm_state::tables::txn::live::Operation;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Attempt;
use sdm_state::tables::work::Work;

/// What an attempt of the current stage does.
pub(in crate::present) fn activity(state: &State, txn: &Txn, live: &Live, attempt: &Attempt) -> String {
    let vm = live.label();
    let worker = state.worker_label(attempt.worker);
    if live.is_after_run(attempt) {
        return format!("VM {vm} has stopped; worker {worker} is checking which chain applies");
    }
    let what = match live.stage {
        _ if attempt.settles => format!("cancelling the operation in VM {vm}"),
        Stage::Build if live.operation == Operation::Move => "copying the frozen volumes".to_owned(),
        Stage::Build if live.disks.len() > 1 => {
            format!("preparing the new chain of disk {} of {}", txn.built.len() + 1, live.disks.len())
        }
        Stage::Build => "preparing the new chain".to_owned(),
        Stage::Snapshot => format!("switching VM {vm} to the new leaf volumes"),
        Stage::Grow => format!("growing the disk of VM {vm}"),
        Stage::Mirror => format!("mirroring the leaf volume of VM {vm}"),
        Stage::Pull | Stage::Commit => format!("merging the volumes of VM {vm}"),
        Stage::Switch => format!("switching VM {vm} to the new chain"),
        Stage::Relink => "moving the stable path to the new chain".to_owned(),
        Stage::Rollback => "moving the stable paths back to the old chains".to_owned(),
        Stage::Plug => format!("plugging the disk into VM {vm}"),
        Stage::Unplug => format!("waiting for VM {vm} to release the disk"),
        Stage::Resume => format!("resuming VM {vm}"),
        Stage::Reboot => format!("asking VM {vm} to reboot"),
        Stage::Stop => format!("waiting for VM {vm} to stop"),
    };
    format!("{what} on host {worker}")
}

/// What a stage without an attempt waits for, if it is not an ordinary backoff.
fn obstacle(state: &State, live: &Live, work: &Work) -> Option<String> {
    let is_host_lost = !state.workers.get(&live.worker).is_some_and(Worker::is_live);
    if let Some(cause) = &live.unknown {
        Some(format!("an operator, because the chain is unknown: {}", cause.message))
    } else if live.run_ended.is_none() && is_host_lost {
        Some(format!("the lost worker of host {}, which runs VM {}", state.worker_label(live.worker), live.label()))
    } else if work.retry_at_ms > state.meta.clock_ms {
        None
    } else if live.run_ended.is_some() {
        Some(format!("a worker that reaches the disk's domains, to check the chain after VM {} stopped", live.label()))
    } else {
        Some(format!("host {} to reach the disk's domains", state.worker_label(live.worker)))
    }
}

/// The phase of a stage that needs a result and has no attempt.
pub(in crate::present) fn idle_text(state: &State, live: &Live, work: &Work) -> String {
    match obstacle(state, live, work) {
        Some(obstacle) => format!("waiting for {obstacle}; no timeout"),
        None => {
            let error = work.last_error.clone().unwrap_or_default();
            format!("{error}; next attempt in {} s", seconds_until(state, work.retry_at_ms))
        }
    }
}

/// Corrects the next action of a stage that needs a result: it has no deadline, and other commands end it.
pub(in crate::present) fn adjust(state: &State, txn: &Txn, (status, commands): &mut NextAction) {
    if !txn.needs_result() {
        return;
    }
    let (Some(live), Some(work)) = (txn.live(), current_work(state, txn)) else {
        return;
    };
    status.deadline_ms = 0;
    status.at_deadline = String::new();
    let run = if live.run_ended.is_none() { state.runs.get(&live.vm) } else { None };
    let lost_host = state.workers.get(&live.worker).filter(|host| run.is_some() && !host.is_live());
    if let Some(host) = lost_host {
        status.awaits = format!(
            "the return of worker {}, or proof that VM {} has stopped: {}",
            host.identity.name,
            live.label(),
            run.and_then(|run| runs::lost_hint(state, run)).unwrap_or_default()
        );
        let session = host.last_session().unwrap_or_default();
        *commands = vec![super::next_action::confirm_down(host.identity.name.as_str(), session)];
        return;
    }
    let is_idle = work.attempt.is_none() && work.pinned.is_none() && work.queued.is_none();
    let is_stuck = live.unknown.is_some() || is_idle;
    if !is_stuck || txn.fencing.is_some() {
        return;
    }
    if let Some(obstacle) = obstacle(state, live, work) {
        status.awaits = obstacle;
    }
    if let Some(cause) = &live.unknown {
        "chain_unknown".clone_into(&mut status.state);
        status.owner_kind = "operator".to_owned();
        status.owner = String::new();
        if !cause.hint.is_empty() {
            status.awaits = format!("{}; {}", status.awaits, cause.hint);
        }
    }
    let last_resort = match run {
        Some(run) => suggest(
            "stop the VM (add --force if it is paused); a worker then decides from the storage which chain applies",
            format!("sdm vm stop {}", runs::vm_word(state, run)),
        ),
        None => suggest(
            "give up: all files are kept, and the disk is marked illegal if its chain is in doubt",
            format!("sdm lock break {} --reason WHY", txn.lock.unwrap_or_default()),
        ),
    };
    *commands = vec![retry(txn), last_resort];
}

/// What an abort does in a stage that needs a result.
pub(in crate::present) fn abort_effect(txn: &Txn) -> Option<&'static str> {
    Some(match txn.live_stage().filter(|stage| stage.needs_result())? {
        Stage::Commit if txn.live().is_some_and(|live| live.operation == Operation::SnapshotByCommit) => {
            "the worker cancels the block jobs, and the sync ends without a point; the guest keeps its data, and a job \
             that is ready may still be completed"
        }
        Stage::Commit => {
            "the worker cancels the block job, and the guest keeps its data, but the snapshot is already gone; a merge \
             that has finished by then is committed"
        }
        stage if stage.can_cancel() => {
            "the worker cancels the operation, and the guest keeps its old chain; an operation that has finished by \
             then is committed"
        }
        _ => "it is only recorded, because the transaction can no longer be cancelled; the worker's result decides",
    })
}

/// The bytes that the earlier job of a live move has copied.
pub(in crate::present) fn copied_bytes(txn: &Txn) -> u64 {
    txn.live().map_or(0, |live| live.done_bytes)
}

/// Returns a function that extends the current attempt's progress to the whole of a live move, which copies the frozen
/// volumes and then mirrors the leaf.
pub(crate) fn whole_progress(state: &State, txn: &Txn) -> impl Fn(v1::JobProgress) -> v1::JobProgress + use<> {
    let is_move = txn.live().is_some_and(|live| live.operation == Operation::Move);
    let job = if is_move { current_job(state, txn) } else { None };
    let (copied, estimate) = job.map_or((0, 0), |job| (copied_bytes(txn), job.total_bytes));
    let is_mirror = txn.live_stage() == Some(Stage::Mirror);
    move |progress| {
        let total = progress.total_bytes.saturating_add(copied);
        v1::JobProgress {
            // Only QEMU knows how much of the leaf it has to copy.
            total_bytes: if is_mirror && progress.total_bytes > 0 { total } else { total.max(estimate) },
            done_bytes: progress.done_bytes.saturating_add(copied),
            checkpoint_bytes: progress.checkpoint_bytes.saturating_add(copied),
            ..progress
        }
    }
}
