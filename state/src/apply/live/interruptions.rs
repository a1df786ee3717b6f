//! Handles what interrupts a live stage that needs a result: an abort, a failed attempt, and the end of the run. A call
//! to libvirt outlives its caller, so a failure proves nothing, and the stage is repeated until a worker reports which
//! chain applies.

use super::effects;
use super::merge;
use super::stages;
use crate::apply::ApplyContext;
use crate::state::State;
use crate::tables::txn::Progress;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Stage;
use crate::tables::work::Work;
use sdm_proto::human::plural;
use sdm_proto::ids::TxnId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The pause while a stage waits for the guest or for libvirt. Each try costs two log entries.
const WAIT_MS: u64 = 2_000;

/// Refusals that a worker returns before its first call that changes the VM.
const REFUSALS_BEFORE_ANY_CALL: [Reason; 4] =
    [Reason::VmsDisabled, Reason::LibvirtTooOld, Reason::BlockJobActive, Reason::InvalidOrder];

/// Records an abort. The worker cancels the stage if it still can, and its result decides.
pub(in crate::apply) fn abort(state: &mut State, context: &mut ApplyContext, mut txn: Txn, refusal: Refusal) {
    let owner = State::work_owner(&txn);
    let (Some(stage), Some(mut work)) = (txn.live_stage(), state.work_of(owner).cloned()) else { return };
    let sent = work.attempts - u32::from(work.attempt.as_ref().is_some_and(|attempt| attempt.queued));
    if sent == 0 && stage.can_cancel() {
        merge::job_not_started(state, &mut txn);
        return stages::unchanged(state, context, txn, refusal);
    }
    if txn.pending_abort.is_none() {
        let effect =
            if stage.can_cancel() { "the worker cancels the stage" } else { "the switch is complete or undone" };
        state.note(&mut txn, format!("abort deferred until {effect}: {refusal}"));
        txn.pending_abort = Some(refusal);
        state.put_txn(txn);
        work.retry_at_ms = 0;
    }
    if work.attempt.is_none() {
        let is_due = work.retry_at_ms == 0;
        state.put_work(owner, Work { unassigned_since_ms: state.meta.clock_ms, ..work });
        if is_due {
            state.assign(context, owner);
        }
    }
}

/// Handles a worker's refusal. Unless it shows that QEMU was never asked, another attempt must find out what happened.
pub(in crate::apply) fn refused(state: &mut State, context: &mut ApplyContext, mut txn: Txn, refusal: &Refusal) {
    let Some(stage) = txn.live_stage() else { return };
    let is_first = state.work_of(State::work_owner(&txn)).is_some_and(|work| !work.is_repeated());
    if stage.can_cancel() && is_first && refusal.is_any(&REFUSALS_BEFORE_ANY_CALL) {
        merge::job_not_started(state, &mut txn);
        return stages::unchanged(state, context, txn, refusal.clone());
    }
    let reason = refusal.reason.parse().ok();
    if stage.can_cancel() && !is_wait(stage, reason) {
        txn.pending_abort.get_or_insert_with(|| refusal.clone());
    }
    repeat(state, context, txn, reason, &refusal.to_string());
}

/// Whether a failure only means that the stage has to wait. A block job outlives libvirtd.
fn is_wait(stage: Stage, reason: Option<Reason>) -> bool {
    matches!(reason, Some(Reason::VmNotRunning | Reason::GuestPaused))
        || (reason == Some(Reason::LibvirtUnavailable) && (stage.is_block_job() || !stage.can_cancel()))
}

/// Closes the open attempt and schedules the next one. When the attempts are used up, the next one cancels the stage.
pub(in crate::apply) fn repeat(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    reason: Option<Reason>,
    error: &str,
) {
    let id = txn.id;
    let owner = State::work_owner(&txn);
    let now = state.meta.clock_ms;
    let (Some(live), Some(mut work)) = (txn.live().cloned(), state.work_of(owner).cloned()) else { return };
    if !live.stage.needs_result() {
        state.put_txn(txn);
        return state.attempt_failed_with(context, owner, reason, error, true);
    }
    let Some(failed) = work.attempt.take() else { return };
    let waits = is_wait(live.stage, reason);
    work.advances += u64::from(waits);
    if work.counted_attempts() >= state.meta.settings.attempts_max
        && live.stage.can_cancel()
        && live.unknown.is_none()
        && !waits
    {
        let message = format!("{} failed; last error: {error}", plural(work.attempts.into(), "attempt"));
        let hint = "fix the cause, then retry with a new request id";
        txn.pending_abort
            .get_or_insert_with(|| Refusal::new(Class::Aborted, Reason::AttemptsUsedUp, message).hint(hint));
    }
    let has_new_order = failed.settles != txn.is_cancelling() || live.is_after_run(&failed) != live.run_ended.is_some();
    let pause = match (has_new_order, waits) {
        (true, _) => 0,
        (false, true) => WAIT_MS,
        (false, false) => state.backoff_ms(&work),
    };
    if !live.is_after_run(&failed) && live.run_ended.is_some() {
        // Only QEMU wrote, and it is gone.
        work.pinned = None;
    }
    work.note_failure(&failed);
    let retry_at_ms = if pause == 0 { 0 } else { now.saturating_add(pause) };
    let work = Work { retry_at_ms, unassigned_since_ms: now, last_error: Some(error.into()), in_place: false, ..work };
    let next = if pause == 0 { String::new() } else { format!("; next attempt in {} s", pause.div_ceil(1000)) };
    state.note(&mut txn, format!("{error}{next}"));
    txn.fencing = None;
    state.put_txn(txn);
    state.put_work(owner, work);
    if pause == 0 {
        proceed(state, context, id);
    }
}

/// Continues a stage that has no open attempt.
fn proceed(state: &mut State, context: &mut ApplyContext, id: TxnId) {
    let Some(mut txn) = state.txns.get(&id).cloned() else { return };
    let owner = State::work_owner(&txn);
    let ended = txn.live().filter(|live| live.run_ended.is_some());
    match ended.map(|live| (live.stage, stages::vm_stopped(&live.label()))) {
        Some((Stage::Rollback | Stage::Plug, stopped)) => stages::abort_now(state, context, txn, stopped),
        Some((Stage::Relink, _)) => stages::commit(state, context, txn, &[]),
        Some((Stage::Pull | Stage::Commit, _)) => merge::settle_without_guest(state, context, txn),
        Some((Stage::Grow, _)) => {
            txn.progress = Progress::START;
            state.note(&mut txn, "continuing as the resize of a detached disk");
            let pending_abort = txn.pending_abort.take();
            state.put_txn(txn);
            match pending_abort {
                Some(refusal) => state.abort(context, id, refusal, false),
                None => _ = state.assign(context, owner),
            }
        }
        _ => _ = state.assign(context, owner),
    }
}

/// Settles the transactions of a VM whose QEMU is gone. Call it after the run and its attachments are removed.
pub(crate) fn run_ended(state: &mut State, context: &mut ApplyContext, vm: Uuid) {
    let is_of_run = |txn: &&Txn| txn.live().is_some_and(|live| live.vm == vm && live.run_ended.is_none());
    let ids: Vec<TxnId> = state.open_txns_from(0).filter(is_of_run).map(|txn| txn.id).collect();
    for id in ids {
        let Some(mut txn) = state.txns.get(&id).cloned() else { continue };
        let Some(live) = txn.progress.live_mut() else { continue };
        live.run_ended = Some(state.meta.applied_index);
        let live = live.clone();
        let owner = State::work_owner(&txn);
        state.note(&mut txn, format!("VM {} no longer runs", live.label()));
        state.put_txn(txn.clone());
        let mut work = state.work_of(owner).cloned().unwrap_or_default();
        // Fencing a rebooted host can assign an attempt earlier in this entry. It was chosen for a running VM, and is unsent.
        if work.attempt.take_if(|attempt| live.is_after_run(attempt)).is_some() {
            work.in_place = false;
        }
        let is_host_live = state.workers.get(&live.worker).is_some_and(|host| host.is_live());
        match (live.stage, &work.attempt) {
            (Stage::Build | Stage::Resume | Stage::Reboot, _) => {
                state.abort(context, id, stages::vm_stopped(&live.label()), true)
            }
            (Stage::Stop | Stage::Unplug, _) => stages::commit(state, context, txn, &[]),
            // Its result may still arrive.
            (_, Some(attempt)) if is_host_live && !attempt.queued => {}
            // The attempt acts only through QEMU, so the proof that QEMU is gone also fences it.
            (_, Some(attempt)) => {
                let error = format!("attempt {} ended with the run", attempt.token);
                repeat(state, context, txn, Some(Reason::VmNotRunning), &error);
            }
            (_, None) => {
                state.put_work(
                    owner,
                    Work { pinned: None, retry_at_ms: 0, unassigned_since_ms: state.meta.clock_ms, ..work },
                );
                proceed(state, context, id);
            }
        }
    }
}

/// Ends a transaction whose run has ended and for which no worker can report a result. All its files are kept.
pub(in crate::apply) fn give_up(state: &mut State, context: &mut ApplyContext, mut txn: Txn, refusal: Refusal) {
    let Some(live) = txn.progress.live_mut() else { return };
    live.holds_loser = true;
    effects::mark_uncertain_disks_illegal(state, context, &mut txn);
    txn.pending_abort = None;
    stages::abort_now(state, context, txn, refusal);
}
