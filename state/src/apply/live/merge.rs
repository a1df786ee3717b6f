//! What a live merge changes before its commit, and how it continues without QEMU.

use crate::apply::ApplyContext;
use crate::plan::vm::live_merge::Merge;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// Drops what QEMU's first write invalidates: the checksums of the files that it changes, and the snapshot that a
/// commit overwrites.
pub(super) fn before_job(state: &mut State, txn: &mut Txn) {
    let mut rebased = Vec::new();
    let mut overwritten = Vec::new();
    for merge in Merge::all(state, txn) {
        rebased.extend(merge.rebased().cloned());
        if merge.method.is_commit() {
            overwritten.push(merge.lower.clone());
        }
    }
    if state.meta.feature_level >= LEVEL_9
        && let Some(live) = txn.progress.live_mut()
    {
        live.before_job = rebased.iter().chain(&overwritten).cloned().collect();
    }
    for row in overwritten {
        state.note(txn, format!("volume {} is no longer a snapshot, because QEMU commits into it", row.id));
        state.put_volume(Volume { snapshot: None, overwritten: true, ..row.without_checksums() });
    }
    for row in rebased {
        state.put_volume(row.without_checksums());
    }
}

/// Undoes `before_job`. Call it only if it is certain that QEMU was not asked to start the job.
pub(super) fn job_not_started(state: &mut State, txn: &mut Txn) {
    let live = txn.progress.live_mut().filter(|live| live.stage.is_block_job());
    for old in live.map(|live| std::mem::take(&mut live.before_job)).unwrap_or_default() {
        let Some(row) = state.volumes.get(&old.id).cloned() else { continue };
        if row.snapshot.is_none() && old.snapshot.is_some() {
            state.note(txn, format!("volume {} is a snapshot again, because the commit has not started", row.id));
        }
        // With its checksums, a damaged volume can be verified again.
        let check = if row.fault().is_some() { old.check } else { row.check.clone() };
        let Volume { snapshot, overwritten, blake3, digest, .. } = old;
        state.put_volume(Volume { snapshot, overwritten, blake3, digest, check, ..row });
    }
}

/// Changes to the other way of merging if the worker has refused this one for what it would lose. Returns whether it
/// did; the transaction must then build again. Only a worker can see bitmaps and internal snapshots.
pub(super) fn change_method(state: &mut State, context: &mut ApplyContext, txn: &mut Txn, cause: &Refusal) -> bool {
    let Spec::DeleteSnapshot { in_place, .. } = txn.spec else { return false };
    let applies =
        state.meta.feature_level >= LEVEL_9 && cause.reason == Reason::Qcow2Unsupported && txn.pending_abort.is_none();
    if !applies {
        return false;
    }
    let other = Merge::of(state, txn).and_then(|merge| merge.alternative(state, in_place));
    let (Some(other), Some(live)) = (other, txn.progress.live_mut().filter(|live| live.run_ended.is_none())) else {
        return false;
    };
    live.operation = other.operation();
    let method = if other.method.is_commit() { "commit" } else { "pull" };
    let text = format!("merging by a {method} instead: {}", cause.message);
    state.discard_built(context, txn, &text);
    state.note(txn, text);
    true
}

/// Adds how to finish the deletion to the refusal that ends a commit.
pub(in crate::apply) fn with_remnant_hint(state: &State, txn: &Txn, refusal: Refusal) -> Refusal {
    let Some(Merge { disk, lower, method, .. }) = requested_merge(state, txn) else { return refusal };
    if !method.is_commit() || lower.snapshot.is_some() {
        return refusal;
    }
    let before = if refusal.hint.is_empty() { String::new() } else { format!("{}; ", refusal.hint) };
    refusal.hint(format!(
        "{before}the snapshot no longer exists, so name its volume to finish the deletion: sdm snapshot delete {} {}",
        disk.name, lower.id
    ))
}

/// A transaction adds a leaf only after its commit has begun.
fn requested_merge<'s>(state: &'s State, txn: &Txn) -> Option<Merge<'s>> {
    if let Spec::DeleteSnapshot { disk, volume, .. } = txn.spec
        && txn.adds_leaf()
    {
        return Merge::new(state, state.disks.get(&disk)?, volume, MergeMethod::LiveCommit);
    }
    Merge::of(state, txn)
}

/// Continues the block job of a run that has ended as a step, in which a worker restores the old backing name. Only a
/// step can hold the volume's lease.
pub(super) fn settle_without_guest(state: &mut State, context: &mut ApplyContext, mut txn: Txn) {
    let owner = Owner::Step(txn.id);
    if let Some(job) = txn.job.take() {
        // The step inherits the count of attempts, which says that QEMU may have been asked.
        txn.step = state.work_of(Owner::Job(job)).cloned();
        state.remove_job(job);
        state.put_txn(txn);
    }
    state.assign(context, owner);
}
