//! Advances a live transaction from stage to stage. Each stage starts in the entry that ends the previous one.

use super::added_leaf;
use super::effects;
use super::interruptions;
use super::merge;
use crate::apply::ApplyContext;
use crate::apply::vm::hotplug;
use crate::plan;
use crate::plan::chain_plan::LayerSource;
use crate::state::State;
use crate::tables::txn::Built;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::txn::live::LiveOutcome;
use crate::tables::txn::live::LiveResult;
use crate::tables::txn::live::Operation;
use crate::tables::txn::live::Stage;
use crate::tables::work::Attempt;
use crate::tables::work::VolumeResult;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Starts the first stage.
pub(in crate::apply) fn begin(state: &mut State, context: &mut ApplyContext, mut txn: Txn) {
    let Some(live) = txn.live().cloned() else { return };
    state.note(&mut txn, format!("VM {} runs on host {}", live.label(), state.worker_label(live.worker)));
    hotplug::begin(state, context, &txn);
    enter(state, context, txn, live.stage);
}

pub(super) fn enter(state: &mut State, context: &mut ApplyContext, mut txn: Txn, stage: Stage) {
    if let Some(job) = txn.job.take() {
        state.remove_job(job);
    }
    txn.step = None;
    let Some(live) = txn.progress.live_mut() else { return };
    live.stage = stage;
    let live = live.clone();
    txn.marker = plan::vm::live::marker(state, &txn, &live);
    if stage == live.operation.action() {
        merge::before_job(state, &mut txn);
    }
    state.start_stage(context, txn);
}

/// Records a finished build, and starts the next one or the action.
pub(in crate::apply) fn built(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    attempt: &Attempt,
    results: &[VolumeResult],
) {
    let (Some(chain_plan), Some(marker), Some(live)) =
        (state.chain_plan(&txn), txn.marker.take(), txn.progress.live_mut())
    else {
        return;
    };
    // QEMU writes the other volumes, so their checksums would be wrong.
    let kept = chain_plan.layers.iter().zip(results).map(|(layer, result)| match layer.from {
        LayerSource::Bytes(_) | LayerSource::LinkCopy(_) => result.clone(),
        LayerSource::Link
        | LayerSource::Fresh
        | LayerSource::Flatten(_)
        | LayerSource::Changes { .. }
        | LayerSource::Received { .. } => VolumeResult { blake3: None, digest: None, ..result.clone() },
    });
    let placement = attempt.token.placement(state.cluster_id());
    txn.built.push(Built {
        domain: chain_plan.target,
        placement,
        token: attempt.token,
        marker,
        volumes: kept.collect(),
    });
    let copied = chain_plan.layers.iter().filter(|layer| matches!(layer.from, LayerSource::Bytes(_)));
    live.done_bytes = copied.map(|layer| layer.volume.file_size).fold(0, u64::saturating_add);
    let next = if txn.built.len() < live.disks.len() { Stage::Build } else { live.operation.action() };
    state.note(
        &mut txn,
        format!("attempt {} ({}) built {placement}; next stage: {next:?}", attempt.number, attempt.token),
    );
    enter(state, context, txn, next);
}

/// Applies a worker's result.
pub(in crate::apply) fn reported(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    attempt: &Attempt,
    result: &LiveResult,
) {
    let Some(live) = txn.progress.live_mut() else { return };
    let stage = live.stage;
    let operation = live.operation;
    let is_after_run = live.is_after_run(attempt);
    let outcome = match &result.outcome {
        LiveOutcome::Ready if is_after_run || !matches!(stage, Stage::Mirror | Stage::Commit) => unexpected(stage),
        LiveOutcome::Applied if matches!(stage, Stage::Build | Stage::Mirror) => unexpected(stage),
        LiveOutcome::Applied if stage == Stage::Commit && operation == Operation::SnapshotByCommit => unexpected(stage),
        LiveOutcome::Unchanged(_) if stage == Stage::Relink => unexpected(stage),
        outcome @ (LiveOutcome::Applied | LiveOutcome::Ready | LiveOutcome::Unchanged(_) | LiveOutcome::Unknown(_)) => {
            outcome.clone()
        }
    };
    // After the run, the storage cannot show whether a chain that QEMU used earlier has writes.
    live.holds_loser |= is_after_run && (live.unknown.is_some() || matches!(stage, Stage::Mirror | Stage::Switch));
    live.unknown = if let LiveOutcome::Unknown(cause) = &outcome { Some(cause.clone()) } else { None };
    live.frozen |= result.frozen;
    if stage == Stage::Snapshot && state.meta.feature_level >= LEVEL_9 {
        let stopped = is_after_run.then(|| snapshot_text(true, false).into());
        live.warning = Some(result.note.clone()).filter(|note| !note.is_empty()).or(stopped);
    }
    if operation.merge_method().is_some()
        && stage.is_block_job()
        && matches!(outcome, LiveOutcome::Applied | LiveOutcome::Ready)
    {
        live.done_bytes = live.done_bytes.saturating_add(result.bytes);
    }
    if let Some(switched) = &result.switched {
        live.switched = Some(switched.clone());
        // The sync reads the old leaves, and an abort keeps the new chains of the switched disks.
        effects::follow_sizes(state, context, &txn, &result.volumes);
        keep_sizes(&mut txn, &result.volumes);
    }
    if !result.note.is_empty() {
        state.note(&mut txn, result.note.to_string());
    }
    match outcome {
        LiveOutcome::Unknown(cause) => {
            interruptions::repeat(state, context, txn, cause.reason.parse().ok(), &cause.to_string())
        }
        LiveOutcome::Unchanged(cause) => {
            effects::follow_sizes(state, context, &txn, &result.volumes);
            if result.untouched {
                merge::job_not_started(state, &mut txn);
                if merge::change_method(state, context, &mut txn, &cause) {
                    return enter(state, context, txn, Stage::Build);
                }
            }
            if added_leaf::can_help(state, &txn, &cause) {
                return added_leaf::begin(state, context, txn, &cause);
            }
            unchanged(state, context, txn, cause);
        }
        // An attempt that was told to cancel reports this only if QEMU has switched already.
        LiveOutcome::Ready if txn.pending_abort.is_some() && !attempt.settles => {
            interruptions::repeat(state, context, txn, None, "the block job is ready, but an abort is pending");
        }
        LiveOutcome::Ready => {
            state.note(&mut txn, "the block job is ready; an abort can no longer prevent the switch");
            enter(state, context, txn, Stage::Switch);
        }
        // The command returns only when the VM's disks are free again.
        LiveOutcome::Applied if stage == Stage::Stop => {
            interruptions::repeat(
                state,
                context,
                txn,
                None,
                "the VM has stopped, but its host has not yet reported the end of the run",
            );
        }
        LiveOutcome::Applied if stage == Stage::Rollback => abort_now(state, context, txn, vm_stopped("")),
        LiveOutcome::Applied => {
            keep_sizes(&mut txn, &result.volumes);
            if operation == Operation::AddLeaf {
                return added_leaf::applied(state, context, txn, &result.volumes);
            }
            hotplug::record_device(state, &txn, result.device.as_ref());
            if stage == Stage::Snapshot {
                let text = snapshot_text(is_after_run, result.frozen);
                state.note(&mut txn, text);
            }
            let has_run = txn.live().is_some_and(|live| live.run_ended.is_none());
            if operation.merge_method().is_some() && stage != Stage::Relink && has_run {
                state.note(&mut txn, "QEMU has merged the volumes");
                return enter(state, context, txn, Stage::Relink);
            }
            commit(state, context, txn, &result.volumes);
        }
    }
}

fn unexpected(stage: Stage) -> LiveOutcome {
    let message = format!("the worker's result does not fit the stage {stage:?}");
    LiveOutcome::Unknown(Refusal::new(Class::Internal, Reason::BadMessage, message))
}

fn snapshot_text(is_after_run: bool, frozen: bool) -> &'static str {
    match (is_after_run, frozen) {
        (true, _) => {
            "the VM stopped during the snapshot; the snapshot may hold the state at which it stopped or crashed"
        }
        (false, true) => "the snapshot was taken with the guest's file systems frozen",
        (false, false) => "the snapshot was taken without freezing the guest's file systems; it is crash-consistent",
    }
}

pub(super) fn vm_stopped(name: &str) -> Refusal {
    Refusal::new(Class::Aborted, Reason::VmNotRunning, format!("VM {name} stopped before the operation was complete"))
        .hint("the disk's contents are unchanged; repeat the command under a new request id")
}

/// Updates the sizes of the built volumes, which QEMU has written since the build.
fn keep_sizes(txn: &mut Txn, results: &[VolumeResult]) {
    for row in txn.built.iter_mut().flat_map(|built| &mut built.volumes) {
        if let Some(found) = results.iter().find(|found| found.volume == row.volume) {
            *row = VolumeResult { blake3: row.blake3, digest: row.digest, ..found.clone() };
        }
    }
}

/// The old chains apply. The transaction is aborted, once no link leads to a built placement instead of an old one.
pub(super) fn unchanged(state: &mut State, context: &mut ApplyContext, mut txn: Txn, cause: Refusal) {
    let Some(live) = txn.live().filter(|live| live.links_new_leaves() && live.run_ended.is_none()) else {
        return abort_now(state, context, txn, cause);
    };
    let is_partial = live.disks.iter().any(|disk| live.has_switched(*disk));
    let chains = if is_partial { "some of its old chains" } else { "its old chains" };
    let text = format!("VM {} still uses {chains}; moving the links back", live.label());
    state.note(&mut txn, text);
    txn.pending_abort.get_or_insert(cause);
    enter(state, context, txn, Stage::Rollback);
}

/// Ends the transaction with its pending abort, or else with `cause`. QEMU must not use a built placement, unless
/// `holds_loser` is set.
pub(super) fn abort_now(state: &mut State, context: &mut ApplyContext, mut txn: Txn, cause: Refusal) {
    let refusal = txn.pending_abort.take().unwrap_or(cause);
    let refusal = merge::with_remnant_hint(state, &txn, refusal);
    state.note(&mut txn, format!("aborted: {refusal}"));
    let mut losers = effects::keep_switched(state, context, &mut txn);
    losers.extend(txn.built.iter().map(|built| built.token));
    let evidence = format!("transaction {} was aborted: {}", txn.id, refusal.message);
    state.discard_built(context, &mut txn, &evidence);
    effects::hold_losers(state, &mut txn, &losers);
    effects::undo(state, context, &txn, &refusal);
    end(state, context, txn, Phase::Aborted(refusal));
}

/// The catalog follows QEMU, so nothing is checked that could refuse the commit.
pub(super) fn commit(state: &mut State, context: &mut ApplyContext, mut txn: Txn, results: &[VolumeResult]) {
    let Some(live) = txn.live().cloned() else { return };
    let old: Vec<_> = live.disks.iter().filter_map(|disk| effects::creator_of(state, *disk)).collect();
    let mut outcome = effects::commit(state, context, &mut txn, results);
    outcome.bytes = outcome.bytes.max(live.done_bytes);
    effects::hold_losers(state, &mut txn, &old);
    let late = match &txn.pending_abort {
        Some(refusal) if live.operation != Operation::Stop => {
            format!("; the abort came too late ({})", refusal.message)
        }
        Some(_) | None => String::new(),
    };
    state.note(&mut txn, format!("committed{late}"));
    end(state, context, txn, Phase::Committed(outcome));
}

fn end(state: &mut State, context: &mut ApplyContext, mut txn: Txn, phase: Phase) {
    if let Some(step) = &mut txn.step {
        step.attempt = None;
    }
    state.end(context, txn, phase);
}
