//! What a live merge changes before its commit, and how it continues without QEMU.

use crate::apply::ApplyContext;
use crate::plan::live_merge::Merge;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::refusal::Refusal;

/// Drops what QEMU's first write invalidates: the checksums of the files that it changes, and the snapshot that a
/// commit overwrites.
pub(super) fn before_job(state: &mut State, txn: &mut Txn) {
    let Some(merge) = Merge::of(state, txn) else { return };
    let rebased = merge.rebased().map(|row| row.clone().without_checksums());
    let overwritten = Volume { snapshot: None, overwritten: true, ..merge.lower.clone().without_checksums() };
    if merge.commits {
        state.note(txn, format!("volume {} is no longer a snapshot, because QEMU commits into it", overwritten.id));
        state.put_volume(overwritten);
    }
    if let Some(row) = rebased {
        state.put_volume(row);
    }
}

/// Adds how to finish the deletion to the refusal that ends a commit.
pub(super) fn with_remnant_hint(state: &State, txn: &Txn, refusal: Refusal) -> Refusal {
    let Some(Merge { disk, lower, commits: true, .. }) = Merge::of(state, txn) else { return refusal };
    let before = if refusal.hint.is_empty() { String::new() } else { format!("{}; ", refusal.hint) };
    refusal.hint(format!(
        "{before}the snapshot no longer exists, so name its volume to finish the deletion: sdm snapshot delete {} {}",
        disk.name, lower.id
    ))
}

/// Continues the block job of a run that has ended as a step, in which a worker restores the old backing name. Only a
/// step can hold the volume's lease.
pub(super) fn settle_without_guest(state: &mut State, turn: &mut ApplyContext, mut txn: Txn) {
    let owner = Owner::Step(txn.id);
    if let Some(job) = txn.job.take() {
        // The step inherits the count of attempts, which says that QEMU may have been asked.
        txn.step = state.work_of(Owner::Job(job)).cloned();
        state.remove_job(job);
        state.put_txn(txn);
    }
    state.assign(turn, owner);
}
