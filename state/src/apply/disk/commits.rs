//! Deletes a stopped disk's snapshot by writing the layer above into it. The stages are those of `merge_in_place`.
//!
//! ```text
//!  check ──▶ stage 0: the snapshot loses its name, and is written ──▶ stage 1: link the chain without the upper layer
//!    └─ the files do not allow a commit ──▶ the ordinary merge into a new file
//! ```

use crate::apply::ApplyContext;
use crate::plan::disk::commits::commit_of;
use crate::plan::disk::commits::has_begun;
use crate::plan::disk::commits::is_preferred;
use crate::plan::disk::commits::linking_garbage;
use crate::plan::disk::commits::merge_marker;
use crate::plan::disk::commits::possible_commit;
use crate::replicas::must_not_copy;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::events::Kind;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Phase;
use crate::tables::txn::Preparation;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::VolumeResult;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// The refusals of a check that need not apply to a copy.
const COMMIT_REFUSALS: [Reason; 6] = [
    Reason::NoSpace,
    Reason::Qcow2Dirty,
    Reason::Qcow2Unsupported,
    Reason::SizeInvalid,
    Reason::VolumeInUse,
    Reason::VolumeShared,
];

/// The checks that may find an unknown link. It can be that of garbage which was collected in the meantime.
const UNKNOWN_LINK_ATTEMPTS: u32 = 3;

/// The transaction at both stages of a commit, if it is a deletion that should commit. `txn` has not started its work.
pub(crate) fn commit_stages(state: &State, txn: &Txn) -> Option<[Txn; 2]> {
    let Spec::DeleteSnapshot { disk, volume, in_place: false } = txn.spec else { return None };
    let merge = possible_commit(state, disk, volume)?;
    // A merge in the background must yield at once, and work in place cannot.
    if merge.lower.pending_merge.as_ref().is_some_and(|pending| pending.txn == Some(txn.id)) {
        return None;
    }
    let copy_lacks_space = lacks_space(state, txn);
    if !is_preferred(state, &merge) && !copy_lacks_space && !must_not_copy(state, txn) {
        return None;
    }
    let stages = both_stages(state, txn);
    // If neither method fits, the refusal is that of the commit, which lacks less.
    let is_short_anyway = copy_lacks_space && lacks_space(state, &stages[0]);
    (is_short_anyway || check_stages(state, &stages).is_ok()).then_some(stages)
}

fn lacks_space(state: &State, txn: &Txn) -> bool {
    state.check_start(txn).is_err_and(|refusal| refusal.reason == Reason::NoSpace)
}

fn both_stages(state: &State, txn: &Txn) -> [Txn; 2] {
    [0, 1].map(|stage| {
        let txn = Txn { commits_down: true, progress: Progress::Stage(stage), ..txn.clone() };
        Txn { marker: merge_marker(state, &txn), ..txn }
    })
}

fn check_stages(state: &State, [write, link]: &[Txn; 2]) -> Result<(), Refusal> {
    state.check_start(write)?;
    state.check_start(link)
}

/// Refuses the copy that a sync would make of a whole disk.
pub(in crate::apply) fn check_copy(state: &State, txn: &Txn) -> Result<(), Refusal> {
    if txn.merges_by(MergeMethod::CommitDown) || !must_not_copy(state, txn) {
        return Ok(());
    }
    let message = "the old anchor stays, because deleting it now would copy the whole disk";
    Err(Refusal::new(Class::Aborted, Reason::MergePostponed, message).hint("the next sync tries again"))
}

/// Starts to delete the old placements whose links would make the check fail.
pub(in crate::apply) fn collect_links(state: &mut State, context: &mut ApplyContext, txn: &Txn) {
    let Some(merge) = commit_of(state, txn) else { return };
    let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX);
    let garbage: Vec<Token> = linking_garbage(state, &merge).map(|row| row.id).take(most).collect();
    for id in garbage {
        state.collect_one(context, id);
    }
}

/// Starts stage 0 after a successful check.
pub(in crate::apply) fn checked(state: &mut State, context: &mut ApplyContext, mut txn: Txn, results: &[VolumeResult]) {
    // The check can take long, and no space is reserved.
    if let Err(refusal) = check_stages(state, &both_stages(state, &txn)) {
        return state.abort(context, txn.id, refusal, false);
    }
    for result in results {
        let stays_unchanged = result.blake3.is_some() || result.digest.is_some();
        if !stays_unchanged && let Some(row) = state.volumes.get(&result.volume).cloned() {
            state.put_volume(row.without_checksums());
        }
    }
    if let Some(job) = txn.job.take() {
        state.remove_job(job);
    }
    txn.progress = Progress::START;
    state.note(&mut txn, "the layer above can be committed into the snapshot's volume");
    state.start_stage(context, txn);
}

/// Removes the snapshot in the entry that first lets a worker write its volume.
pub(in crate::apply) fn assigned(state: &mut State, owner: Owner) {
    let Owner::Step(id) = owner else { return };
    let Some(merge) = state.txns.get(&id).and_then(|txn| commit_of(state, txn)) else { return };
    if has_begun(&merge) {
        return;
    }
    let row = Volume { snapshot: None, overwritten: true, ..merge.lower.clone() };
    if let Some(snapshot) = &merge.lower.snapshot {
        let text = format!("snapshot {} deleted", snapshot.name);
        state.emit_event(Kind::DiskChanged, state.disk_label(row.disk), Some(id), text);
    }
    state.note_txn(id, format!("volume {} is no longer a snapshot, because a worker commits into it", row.id));
    state.put_volume(row);
}

/// Continues with a copy if a worker has refused the check. Returns whether that deals with the refusal.
pub(in crate::apply) fn retry_as_copy(
    state: &mut State,
    context: &mut ApplyContext,
    id: TxnId,
    refusal: &Refusal,
) -> bool {
    let Some(txn) = state.txns.get(&id) else { return false };
    let (Some(Preparation::CheckCommit), Some(job)) = (txn.preparation(), txn.job) else { return false };
    let awaits_collection = refusal.reason == Reason::VolumeShared && may_lose_link(state, txn);
    if awaits_collection || !refusal.is_any(&COMMIT_REFUSALS) {
        return false;
    }
    state.close_attempt(context, Owner::Job(job), &refusal.message.to_string(), false);
    let Some(mut txn) = state.txns.get(&id).cloned() else { return false };
    state.remove_job(job);
    txn.job = None;
    txn.commits_down = false;
    txn.progress = Progress::START;
    txn.marker = merge_marker(state, &txn);
    let cause = format!("a commit is not possible: {}", refusal.message);
    state.note(&mut txn, cause.clone());
    match state.check_start(&txn) {
        Ok(()) => state.start_stage(context, txn),
        Err(mut refusal) => {
            refusal.message = format!("{}; {cause}", refusal.message).into();
            state.note(&mut txn, format!("aborted: {refusal}"));
            state.end(context, txn, Phase::Aborted(refusal));
        }
    }
    true
}

/// Whether another check may find that the lower volume's other link is gone.
fn may_lose_link(state: &State, txn: &Txn) -> bool {
    let (Some(merge), Some(work)) = (commit_of(state, txn), state.work_of(State::work_owner(txn))) else {
        return false;
    };
    let attempts = work.counted_attempts();
    let has_garbage = linking_garbage(state, &merge).next().is_some();
    attempts < state.meta.settings.attempts_max && (has_garbage || attempts < UNKNOWN_LINK_ATTEMPTS)
}

/// Whether a refusal of the current attempt proves that stage 1 has changed nothing. That stage rewrites no header if it
/// drops the leaf, but an earlier attempt may have marked its placement as the current one.
pub(in crate::apply) fn is_first_switch(state: &State, id: TxnId) -> bool {
    let Some(txn) = state.txns.get(&id) else { return false };
    let drops_leaf = commit_of(state, txn).is_some_and(|merge| merge.rebased().is_none());
    let is_first = txn.step.as_ref().is_some_and(|step| step.attempts == 1);
    drops_leaf && txn.merge_stage() == Some(MergeStage::Relink) && is_first
}
