//! Deletes a snapshot whose merge would write a shared volume: its name goes at once, and a later transaction merges it.
//! That transaction gives way to every request that needs the disk.

use crate::apply::ApplyContext;
use crate::apply::tasks::begin_step;
use crate::command::Begin;
use crate::pending_merges::delay_ms;
use crate::pending_merges::due_merge;
use crate::pending_merges::is_closing;
use crate::pending_merges::volumes_from;
use crate::pending_merges::was_postponed_within;
use crate::state::State;
use crate::tables::catalog::PendingMerge;
use crate::tables::catalog::Volume;
use crate::tables::events::Kind;
use crate::tables::locks::LockSet;
use crate::tables::reply::Reply;
use crate::tables::runs::BeginKind;
use crate::tables::runs::BeginRun;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// After this many failures the merge is left to an operator, because each one may have copied most of a disk.
const FAILURES_MAX: u32 = 8;

/// How long a transaction blames image locks on that worker, and is repeated.
const LOCKS_HELD_MAX_MS: u64 = 60_000;

/// Commits the deletion without a merge.
pub(in crate::apply) fn remove_name(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    disk: DiskId,
    volume: VolumeId,
) {
    if let Some(mut row) = state.volumes.get(&volume).cloned()
        && let Some(snapshot) = row.snapshot.take()
    {
        state.put_volume(Volume { pending_merge: Some(Box::default()), ..row });
        let text = format!("snapshot {} deleted", snapshot.name);
        state.emit_event(Kind::DiskChanged, state.disk_label(disk), Some(txn.id), text);
    }
    state.note(&mut txn, format!("committed: volume {volume} is no longer a snapshot, and is merged later"));
    let outcome = state.outcome_of_disk(disk);
    state.end(context, txn, Phase::Committed(outcome));
}

fn update(state: &mut State, volume: VolumeId, change: impl FnOnce(&mut PendingMerge)) {
    if let Some(mut row) = state.volumes.get(&volume).cloned()
        && let Some(merge) = &mut row.pending_merge
    {
        change(merge);
        state.put_volume(row);
    }
}

pub(in crate::apply) fn begin(
    state: &mut State,
    context: &mut ApplyContext,
    volume: VolumeId,
    unix_ms: u64,
    refusal: Option<&Refusal>,
) -> Result<Reply, Refusal> {
    let Some(spec) = state.volumes.get(&volume).and_then(|row| due_merge(state, row)) else { return Ok(Reply::Done) };
    state.check_open_txns()?;
    let pending = state.volumes.get(&volume).and_then(|row| row.pending_merge.as_ref());
    let reason = if pending.is_some_and(|merge| merge.under_guest) {
        "an operation under the VM has added a leaf"
    } else {
        "the snapshot was deleted while clones used it"
    };
    let id = TxnId::derive("merge", &[volume.bytes(), &context.entropy, &state.meta.applied_index.to_be_bytes()]);
    let begin = Begin { initiator: "sdm".to_owned(), reason: reason.to_owned(), ..Begin::internal(id, spec, unix_ms) };
    update(state, volume, |merge| merge.txn = Some(begin.id));
    let step = state.new_txn(&begin);
    Ok(begin_step(state, context, step, &begin, refusal))
}

/// Records the failure of a merge in the background. A committed one has removed the volume.
pub(in crate::apply) fn txn_ended(state: &mut State, txn: &Txn) {
    let (Spec::DeleteSnapshot { volume, .. }, Phase::Aborted(error) | Phase::Refused(error)) = (&txn.spec, &txn.phase)
    else {
        return;
    };
    if state.index.pending_merges.running.get(volume) != Some(&txn.id) {
        return;
    }
    let now_ms = state.meta.clock_ms;
    update(state, *volume, |merge| {
        merge.txn = None;
        merge.retry_at_ms = now_ms.saturating_add(delay_ms(merge.failures));
        merge.failures = merge.failures.saturating_add(1);
        let is_by_operator = error.is_any(&[Reason::Aborted, Reason::LockBroken]);
        merge.is_stopped = is_by_operator || merge.failures >= FAILURES_MAX;
        merge.error = Some(error.clone());
    });
}

/// Leaves all merges to an operator after a restore, because the backup may not have a disk's current chain.
pub(in crate::apply) fn stop_all(state: &mut State) {
    let error = Refusal::new(Class::Aborted, Reason::Restored, "the cluster was restored from a backup");
    let volumes: Vec<VolumeId> = volumes_from(state, VolumeId::default()).map(|row| row.id).collect();
    for volume in volumes {
        update(state, volume, |merge| {
            *merge = PendingMerge { is_stopped: true, error: Some(error.clone()), ..PendingMerge::default() };
        });
    }
}

/// Aborts the merges that a transaction or a client would have to wait for.
pub(in crate::apply) fn yield_to_lock(state: &mut State, context: &mut ApplyContext, requested: &LockSet) {
    if state.index.pending_merges.running.is_empty() {
        return;
    }
    let blockers = state.lock_blockers(requested);
    postpone(state, context, |merge| merge.lock.is_some_and(|lock| blockers.contains(&lock)));
}

/// Aborts the merges of a starting VM's disks.
pub(in crate::apply) fn yield_to_vm(state: &mut State, context: &mut ApplyContext, begin: &BeginRun) {
    postpone(state, context, |merge| begin.disks.iter().any(|used| merge.spec.describe().disk == Some(used.disk)));
}

fn postpone(state: &mut State, context: &mut ApplyContext, is_in_the_way: impl Fn(&Txn) -> bool) {
    for id in state.index.pending_merges.running.clone().values() {
        if state.txns.get(id).is_some_and(&is_in_the_way) {
            let refusal = Refusal::new(Class::Aborted, Reason::MergePostponed, "another request needed the disk");
            state.abort(context, *id, refusal, true);
        }
    }
}

/// Whether a merge has just given way to the transaction.
pub(in crate::apply) fn may_hold_locks(state: &State, id: TxnId) -> bool {
    let disk = state.txns.get(&id).and_then(|txn| txn.spec.describe().disk);
    disk.is_some_and(|disk| was_postponed_within(state, disk, LOCKS_HELD_MAX_MS))
}

/// # Errors
/// `LOCKED`, which the hook retries, if a merge has just given way to the starting VM.
pub(in crate::apply) fn refuse_while_closing(state: &State, begin: &BeginRun) -> Result<(), Refusal> {
    let must_wait = begin.disks.iter().any(|used| is_closing(state, used.disk));
    if must_wait && begin.kind != BeginKind::Found {
        let message = "a postponed merge is closing the files of one of the VM's disks";
        return Err(Refusal::new(Class::Precondition, Reason::Locked, message).hint("try again in a few seconds"));
    }
    Ok(())
}
