//! Puts an empty leaf on a disk whose leaf QEMU scans too slowly, and then begins the move or the merge again.
//!
//! ```text
//!  move       L            becomes  L ◄─ T, and a worker copies L      then QEMU mirrors T
//!  deletion   S ◄─ L       becomes  S ◄─ L ◄─ T                        then QEMU commits L into S
//! ```
//! The catalog gets the new leaf T as soon as QEMU has it. The volume below T has a pending merge, which begins when the
//! transaction has ended (docs/adr/0042).

use super::effects;
use super::stages;
use crate::apply::ApplyContext;
use crate::pending_merges::is_background_merge;
use crate::state::State;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Live;
use crate::tables::txn::live::Operation;
use crate::tables::txn::live::Stage;
use crate::tables::work::VolumeResult;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Whether an empty leaf can overcome the cause for which a block job has ended.
pub(super) fn can_help(state: &State, txn: &Txn, cause: &Refusal) -> bool {
    if state.meta.feature_level < LEVEL_11 || cause.reason != Reason::QemuScanTooSlow || txn.pending_abort.is_some() {
        return false;
    }
    let Some(live) = txn.live() else { return false };
    let is_single_job = matches!(live.operation, Operation::Move | Operation::MergeByCommit);
    if !is_single_job || live.run_ended.is_some() || live.frozen_leaf.is_some() {
        return false;
    }
    // Each merge in the background would leave the next one.
    let is_in_background = is_background_merge(state, txn.id);
    let disk = live.disks.first().and_then(|disk| state.disks.get(disk));
    !is_in_background && disk.is_some_and(|disk| state.refuse_long_chain(disk, 1).is_ok())
}

pub(super) fn begin(state: &mut State, context: &mut ApplyContext, mut txn: Txn, cause: &Refusal) {
    let text = format!("adding an empty leaf first: {}", cause.message);
    state.discard_built(context, &mut txn, &text);
    state.note(&mut txn, text);
    let Some(live) = txn.progress.live_mut() else { return };
    let frozen_leaf = live.disks.first().and_then(|disk| state.chain(*disk).last()).map(|leaf| leaf.id);
    let adding = Live::new(live.vm, live.vm_name.clone(), live.worker, Operation::AddLeaf, live.disks.clone());
    *live = Live { frozen_leaf, distrusts_qemu: live.distrusts_qemu, ..adding };
    stages::enter(state, context, txn, Stage::Build);
}

/// Makes the catalog follow QEMU to the new leaf, and continues with the request.
pub(super) fn applied(state: &mut State, context: &mut ApplyContext, mut txn: Txn, results: &[VolumeResult]) {
    let disks = txn.live().into_iter().flat_map(|live| &live.disks);
    let old: Vec<_> = disks.filter_map(|disk| effects::creator_of(state, *disk)).collect();
    effects::commit(state, context, &mut txn, results);
    effects::hold_losers(state, &mut txn, &old);
    let operation = requested_operation(&txn);
    let Some(live) = txn.progress.live_mut() else { return };
    live.operation = operation;
    live.stage = Stage::Build;
    live.warning = None;
    let live = live.clone();
    state.note(&mut txn, format!("VM {} writes a new leaf", live.label()));
    if live.run_ended.is_some() || txn.pending_abort.is_some() {
        return stages::abort_now(state, context, txn, stages::vm_stopped(&live.label()));
    }
    if !has_its_locks(state, &txn) {
        let message = "the disks that share volumes with this one have changed during the move";
        let refusal =
            Refusal::new(Class::Precondition, Reason::ChangedWhileWaiting, message).hint("repeat the command");
        return stages::abort_now(state, context, txn, refusal);
    }
    stages::enter(state, context, txn, Stage::Build);
}

/// The old leaf is no longer the top, so a deletion commits it as a frozen volume.
fn requested_operation(txn: &Txn) -> Operation {
    if matches!(txn.spec, Spec::DeleteSnapshot { .. }) { Operation::MergeByCommit } else { Operation::Move }
}

/// A relocation links the copies of other disks, and must have locked those disks.
fn has_its_locks(state: &State, txn: &Txn) -> bool {
    let lock = txn.lock.and_then(|id| state.locks.get(&id));
    let (Spec::RelocateDisk { .. }, Some(lock)) = (&txn.spec, lock) else { return true };
    let Ok(plan) = state.plan_admitted(&txn.spec, Some(lock.id)) else { return false };
    plan.locks.keys().all(|resource| lock.resources.contains_key(resource))
}
