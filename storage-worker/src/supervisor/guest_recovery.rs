//! Resumes and thaws the guests that an interrupted order has left suspended or frozen.
//!
//! It works from the notes in the run directory and needs no member, so that a lost quorum cannot keep a guest paused.

use super::attempt::AttemptContext;
use crate::process::IoProcess;
use crate::process::OrderEnd;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveOrder;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::RunDir;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

/// The delay before the first retry, which doubles. A guest is waiting, so it stays short and the retries last as long
/// as the VM.
const RETRY_MIN_MS: u64 = 100;
const RETRY_MAX_MS: u64 = 2_000;

/// Looks for notes now, and whenever a live order has ended.
pub(super) async fn recover_guests(context: AttemptContext) {
    if context.processes.hypervisor().is_none() {
        return;
    }
    let run_dir = context.processes.run_dir();
    let mut running = BTreeMap::<Uuid, AbortOnDropHandle<()>>::new();
    loop {
        running.retain(|_, task| !task.is_finished());
        for kind in [NoteKind::Pause, NoteKind::Freeze] {
            let noted = run_dir.noted_vms(kind).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot list the notes of suspended and frozen guests");
                Vec::new()
            });
            for vm in noted {
                let recovery = || AbortOnDropHandle::new(tokio::spawn(recover(context.clone(), run_dir.clone(), vm)));
                running.entry(vm).or_insert_with(recovery);
            }
        }
        // A task that is about to finish may have missed a note, so look again after it.
        let again_ms = context.clock.now_ms().saturating_add(RETRY_MAX_MS);
        tokio::select! {
            biased;
            () = context.live_order_ended.notified() => {}
            () = context.clock.sleep_until(again_ms), if !running.is_empty() => {}
        }
    }
}

async fn recover(context: AttemptContext, run_dir: Arc<dyn RunDir>, vm: Uuid) {
    let has_note = |kind| !matches!(run_dir.note(kind, vm), Ok(None));
    let mut delay_ms = RETRY_MIN_MS;
    let mut last_error = None;
    while has_note(NoteKind::Pause) || has_note(NoteKind::Freeze) {
        // While the lock is held, the note belongs to an order that still runs.
        let is_abandoned = !matches!(run_dir.try_lock(vm), Ok(None));
        if is_abandoned {
            let Err(error) = run_order(&context, vm).await else { continue };
            if last_error.as_ref() != Some(&error) {
                tracing::warn!(%vm, error, "cannot resume or thaw a guest yet");
            }
            last_error = Some(error);
            delay_ms = (delay_ms * 2).min(RETRY_MAX_MS);
        }
        context.clock.sleep_until(context.clock.now_ms().saturating_add(delay_ms)).await;
    }
}

async fn run_order(context: &AttemptContext, vm: Uuid) -> Result<(), String> {
    let child = context.processes.start(context.lock.clone()).await.map_err(|error| error.to_string())?;
    let process = IoProcess::new(child);
    let order = LiveOrder { action: LiveAction::Recover, vm, vm_name: vm.to_string(), ..LiveOrder::default() };
    let end = process.submit(Order::Live(order)).await.ended().await;
    process.kill();
    process.reaped().await;
    match end {
        OrderEnd::Outcome(Outcome::Done(_)) => Ok(()),
        OrderEnd::Outcome(Outcome::Refused(refusal)) => Err(refusal.to_string()),
        OrderEnd::Outcome(Outcome::Failed(failure)) => Err(failure.to_string()),
        OrderEnd::Outcome(Outcome::Stopped) => Err("the order was stopped".to_owned()),
        OrderEnd::ProcessGone(exit) => Err(format!("the I/O process exited: {}", exit.0)),
    }
}
