//! Begins the transactions of a replica's task, and records their outcomes.

use super::checks;
use super::lost_sources;
use super::merges;
use super::points;
use super::renewals;
use super::replaced;
use super::request_txns;
use crate::apply::ApplyContext;
use crate::apply::damage;
use crate::apply::room;
use crate::apply::tasks::begin_step;
use crate::apply::vm::definitions;
use crate::command::Begin;
use crate::plan::increments::current_copy;
use crate::plan::replicas::anchors::anchor;
use crate::plan::replicas::anchors::own_layer;
use crate::plan::replicas::expiry;
use crate::plan::replicas::health;
use crate::plan::replicas::known_replica;
use crate::plan::replicas::locks::read_disk;
use crate::plan::replicas::shared_anchors::is_listed_by_other;
use crate::plan::replicas::shared_anchors::renewed_volume;
use crate::plan::tasks::space;
use crate::replicas::keeps_anchor;
use crate::replicas::next_step;
use crate::runs::VmParts;
use crate::state::State;
use crate::state::damage::records_all_readings;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::put_replica;
use crate::state::replicas::remove_replica;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Expiry;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaTask;
use crate::tables::reply::Reply;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::means_damage;

/// How long each transaction waits for its locks by default. A longer wait would hold up the requests behind it.
const LOCK_WAIT_MS: u64 = 5 * 60_000;

/// The reasons for which a cleanup is only put off: a guest is paused, a point is being read, or the whole disk would
/// be copied.
pub(super) const PUT_OFF: [Reason; 3] = [Reason::GuestPaused, Reason::ReplicaBusy, Reason::MergePostponed];

/// What one transaction does for its task. A removal can replace the task while that transaction runs, so the task's
/// phase does not tell.
enum Step<'s> {
    Snapshot,
    /// A snapshot that replaces the anchors by active commits.
    Renewal,
    Verification(VolumeId),
    Copy {
        point: &'s Point,
        copies: &'s [PointCopy],
    },
    /// A part of the expiry of points, from level 10 on.
    Merge,
    /// The deletion of an anchor or of a disk, or a flatten below level 10.
    Deletion,
}

impl<'s> Step<'s> {
    fn of(state: &State, replica: &Replica, spec: &'s Spec) -> Self {
        if let Spec::CreateSnapshot { .. } | Spec::SnapshotDisks { .. } = spec {
            Self::Snapshot
        } else if let Spec::RenewAnchors { .. } = spec {
            Self::Renewal
        } else if let Spec::VerifyVolume { volume, .. } = spec {
            Self::Verification(*volume)
        } else if let Spec::AddPoint { point, copies, .. } = spec {
            Self::Copy { point, copies }
        } else if state.meta.feature_level >= LEVEL_10 && !replica.is_removed && is_on_target(replica, spec) {
            Self::Merge
        } else {
            Self::Deletion
        }
    }
}

/// Whether the operation acts on a disk that holds the replica's points.
fn is_on_target(replica: &Replica, spec: &Spec) -> bool {
    let disk = spec.describe().disk;
    matches!(spec, Spec::AddPoint { .. }) || replica.targets().any(|target| Some(target) == disk)
}

pub(in crate::apply) fn advance(
    state: &mut State,
    context: &mut ApplyContext,
    name: &Name,
    unix_ms: u64,
    refusal: Option<&Refusal>,
) -> Result<Reply, Refusal> {
    state.refuse_suspended()?;
    let mut replica = known_replica(state, name)?.clone();
    let spec = next_step(state, &replica);
    let Some(mut task) = replica.task.take().filter(|task| task.step.is_none()) else { return Ok(Reply::Done) };
    let Some(spec) = spec else {
        end_task(state, replica, task);
        return Ok(Reply::Done);
    };
    // An open request has taken the place of its steps. Otherwise requests could keep all their steps from beginning.
    if request_txns::of_task(state, &task).is_none() {
        state.check_open_txns()?;
    }
    let pending_abort = request_txns::pending_abort(state, &task);
    let is_limited = is_on_target(&replica, &spec) && spec.describe().moves_data;
    if let Spec::DeleteSnapshot { disk, volume, .. } = spec
        && is_on_target(&replica, &spec)
    {
        let is_base = state.volumes.get(&volume).is_some_and(|row| expiry::is_large_base(state, disk, row));
        task.progress.has_merged_base |= is_base;
        if task.progress.frees_merged && task.progress.in_place.is_some_and(|[lower, _]| lower == volume) {
            merges::give_up_point(state, &mut replica, volume);
        }
    }
    let id =
        TxnId::derive("replica step", &[task.id.bytes(), &context.entropy, &state.meta.applied_index.to_be_bytes()]);
    let begin = Begin {
        initiator: task.initiator.clone(),
        reason: format!("for replica {name}"),
        lock_wait_ms: task.lock_wait_ms.unwrap_or(LOCK_WAIT_MS),
        discards_saves: task.discards_saves,
        limit: if is_limited { replica.policy.limit } else { None },
        ..Begin::internal(id, spec, unix_ms)
    };
    task.step = Some(begin.id);
    put_replica(state, Replica { task: Some(task), ..replica });
    let step = state.new_txn(&begin);
    Ok(begin_step(state, context, step, &begin, pending_abort.as_ref().or(refusal)))
}

fn end_task(state: &mut State, mut replica: Replica, mut task: ReplicaTask) {
    request_txns::end(state, &replica, &task);
    let syncs = replica.points.iter().map(|point| point.sync).collect();
    definitions::keep_versions(state, replica.created_by.uuid(), &syncs);
    if replica.is_removed && replica.targets().next().is_none() {
        return remove_replica(state, &replica.name);
    }
    renewals::release_leaves(&mut replica);
    leave_shared_snapshots(state, &mut replica, &task);
    for disk in &mut replica.disks {
        let source = disk.source;
        // A source in the trash can return with its snapshots, and so can an anchor whose commit does not start.
        let may_return = !state.disks.contains(&source) || renewed_volume(state, source).is_some();
        disk.snapshots.retain(|id| may_return || own_layer(state, source, *id).is_some());
        disk.pending = None;
    }
    replica.disks.retain(|disk| {
        let has_anchors = !disk.snapshots.is_empty() && state.disks.contains(&disk.source);
        disk.is_wanted() || disk.target.is_some() || has_anchors
    });
    let progress = std::mem::take(&mut task.progress);
    let has_merged_all = !progress.merged.is_empty() && expiry::is_merge_due(state, &replica);
    if progress.has_merged_base || has_merged_all {
        replica.merged_ms = state.meta.clock_ms;
    }
    if progress.expiry != Expiry::Prune {
        replica.failures = match &task.error {
            Some(error) if task.is_scheduled && error.reason != Reason::Aborted => replica.failures.saturating_add(1),
            Some(_) | None => 0,
        };
    }
    if state.meta.feature_level >= LEVEL_10 && task.error.is_some() {
        replica.sync_error.clone_from(&task.error);
    }
    put_replica(state, Replica { last_task: Some(task), ended_ms: state.meta.clock_ms, ..replica });
}

/// Leaves the snapshots that the replica no longer needs to the other replicas that have them.
fn leave_shared_snapshots(state: &State, replica: &mut Replica, task: &ReplicaTask) {
    let before = replica.clone();
    for disk in replica.disks.iter_mut().filter(|disk| renewed_volume(state, disk.source).is_none()) {
        let is_anchored = keeps_anchor(&before, task, disk);
        let needed = if is_anchored { anchor(state, disk) } else { None };
        let source = disk.source;
        disk.snapshots.retain(|id| Some(*id) == needed || !is_listed_by_other(state, &before, source, *id));
        if !is_anchored && disk.shared_anchor.take().is_some() {
            // A committed leaf has only the changes that follow those of the kept leaves.
            disk.committed_leaf = None;
        }
    }
}

/// Records the outcome of a transaction in the replica that waits for it or whose files it has read, in the same entry.
pub(in crate::apply) fn step_ended(state: &mut State, txn: &Txn) {
    let refusal = if let Phase::Aborted(refusal) | Phase::Refused(refusal) = &txn.phase { Some(refusal) } else { None };
    let Some(mut replica) = state.index.replica_steps.get(&txn.id).and_then(|name| state.replicas.get(name)).cloned()
    else {
        if let Some((refusal, disk)) = refusal.zip(read_disk(state, &txn.spec)) {
            checks::suspect(state, txn, disk, refusal);
        }
        return;
    };
    let Some(mut task) = replica.task.take() else { return };
    task.step = None;
    match (Step::of(state, &replica, &txn.spec), refusal) {
        (Step::Renewal, Some(refusal)) => renewal_failed(state, &mut replica, &mut task, txn, refusal),
        (Step::Snapshot, Some(refusal)) => snapshot_failed(state, &mut replica, &mut task, txn, refusal),
        (Step::Snapshot | Step::Renewal, None) => record_snapshots(state, &mut replica, &task, txn),
        (Step::Verification(volume), _) => verification_ended(state, &replica, &mut task, txn, volume, refusal),
        (Step::Copy { .. }, Some(refusal)) => copy_failed(state, &mut replica, &mut task, txn, refusal),
        (Step::Copy { point, copies }, None) => points::add_point(state, &mut replica, &mut task, point, copies),
        (Step::Merge, _) => merges::merge_ended(state, &mut replica, &mut task, txn, refusal),
        (Step::Deletion, _) => match source_without_space(state, &task, txn) {
            Some(source) => task.progress.unanchored.push(source),
            None => deletion_ended(state, &mut replica, &mut task, txn, refusal),
        },
    }
    if task.point.is_none() {
        renewals::release_leaves(&mut replica);
    }
    put_replica(state, Replica { task: Some(task), ..replica });
}

/// Ends the sync without a point. Only its cleanup is left.
fn fail_sync(task: &mut ReplicaTask, refusal: &Refusal) {
    // The task of a removal has no point, and does not fail with the step that it has inherited.
    let had_point = task.point.take().is_some();
    task.error = had_point.then(|| refusal.clone());
}

/// Call after a restore has replaced disks. A running sync would back up the old ones as the newest point.
pub(in crate::apply) fn end_syncs_of_replaced_disks(state: &mut State, refusal: &Refusal) {
    let is_outdated = |replica: &&Replica| {
        replica.pending_point().is_some() && replica.current_disks().any(|disk| disk.successor.is_some())
    };
    for mut replica in state.replicas.values().filter(is_outdated).cloned().collect::<Vec<_>>() {
        if let Some(task) = &mut replica.task {
            fail_sync(task, &refusal.clone().hint(format!("sdm replica sync {}", replica.name)));
        }
        put_replica(state, replica);
    }
}

/// The sync continues with ordinary snapshots, unless an operator has aborted it or its wait for the locks is over.
fn renewal_failed(state: &mut State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) {
    renewals::aborted(state, replica, txn);
    task.progress.has_failed_commit = true;
    if refusal.is_any(&[Reason::Aborted, Reason::LockWaitOver]) {
        fail_sync(task, refusal);
    }
}

fn snapshot_failed(state: &State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) {
    if lost_sources::leave_out(state, replica, task, txn, refusal) {
        return;
    }
    // The snapshot of a single disk repairs a dirty one, and tells which one is lost.
    let needs_single_disks = refusal.reason == Reason::Qcow2Dirty || lost_sources::is_loss(state, refusal);
    if matches!(txn.spec, Spec::SnapshotDisks { .. }) && needs_single_disks && !task.repairs {
        task.repairs = true;
    } else {
        fail_sync(task, &lost_sources::with_names(state, txn, refusal));
    }
}

fn record_snapshots(state: &mut State, replica: &mut Replica, task: &ReplicaTask, txn: &Txn) {
    if let Some(vm) = replica.vm {
        // It has the excluded disks too, so that a restore names them.
        let disks = VmParts::of(state, vm).written_now_or_later();
        definitions::save_version(state, vm, (replica.created_by.uuid(), task.id), &disks);
    }
    for disk in replica.current_disks_mut() {
        let is_new = |row: &&Volume| row.snapshot.as_ref().is_some_and(|snapshot| snapshot.txn == txn.id);
        let id = state.chain(disk.source).find(is_new).and_then(Volume::snapshot_id);
        disk.snapshots.extend(id);
        disk.pending = id.or(disk.pending);
    }
}

fn verification_ended(
    state: &mut State,
    replica: &Replica,
    task: &mut ReplicaTask,
    txn: &Txn,
    volume: VolumeId,
    refusal: Option<&Refusal>,
) {
    if replica.is_removed {
        return;
    }
    task.progress.verified.push(volume);
    let Some(disk) = txn.spec.describe().disk else { return };
    match refusal {
        None => damage::record(state, disk, volume, txn.began_unix_ms, CheckResult::Sound),
        Some(refusal) if means_damage(refusal) => {
            let result = checks::result_of(state, refusal);
            damage::record(state, disk, volume, txn.began_unix_ms, result);
        }
        Some(refusal) if refusal.reason == Reason::Aborted && task.point.is_some() => fail_sync(task, refusal),
        // The file may be unreadable. The sync still adds its point, but nothing expires.
        Some(refusal) => {
            task.cleanup_error.get_or_insert_with(|| refusal.clone());
            let is_retired =
                |disk: &DiskId| replica.disks.iter().any(|own| own.target == Some(*disk) && own.is_retired());
            match txn.spec.describe().disk.filter(is_retired) {
                // A retired chain must not stop the expiry of those that continue.
                Some(disk) => task.skipped.push(disk),
                None => task.skipped.extend(replica.targets()),
            }
        }
    }
}

/// Makes the task verify the disk's files again if the transaction has met damage. Returns whether it will.
pub(super) fn verifies_again(
    state: &mut State,
    task: &mut ReplicaTask,
    txn: &Txn,
    disk: DiskId,
    refusal: &Refusal,
) -> bool {
    let files = checks::suspect(state, txn, disk, refusal);
    task.progress.verified.retain(|volume| !files.contains(volume));
    !files.is_empty()
}

/// Gives up the files that were kept for mirrors if the domain is full. Returns whether the step is worth repeating.
pub(super) fn frees_space(state: &mut State, replica: &Replica, task: &mut ReplicaTask, refusal: &Refusal) -> bool {
    if refusal.reason != Reason::NoSpace || task.progress.is_short_of_space {
        return false;
    }
    let frees_own = replaced::release(state, replica);
    task.progress.is_short_of_space = room::release_expendable(state, replica.domain) || frees_own;
    task.progress.is_short_of_space
}

fn copy_failed(state: &mut State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) {
    // The same snapshots are copied again, without trust in the anchors.
    if refusal.reason == Reason::ReplicaDiverged && replica.must_compare.is_none() {
        // Known damage explains the difference, so the replica must not report a write behind sdm's back.
        let is_damaged = |copy: &PointCopy| state.chain(copy.source).any(|row| row.fault().is_some());
        let is_explained = records_all_readings(state) && current_copy(txn).is_some_and(is_damaged);
        replica.diverged |= !is_explained;
        replica.must_compare = Some(if is_explained { Comparison::ChangedOutside } else { Comparison::Diverged });
        return;
    }
    // The damage may be the source's. The second copy then fails too.
    if let Some(target) = current_copy(txn).and_then(|copy| copy.target)
        && !task.progress.has_met_damage
        && verifies_again(state, task, txn, target, refusal)
    {
        task.progress.has_met_damage = true;
        return;
    }
    if !frees_space(state, replica, task, refusal) && !drops_estimate(state, task, txn, refusal) {
        // QEMU may still lock what a cancelled commit has left of an anchor. Without its record, the cleanup deletes it.
        for disk in &mut replica.disks {
            disk.committed_leaf = None;
        }
        if let Some(copy) = current_copy(txn) {
            damage::suspect(state, txn, copy.source, Some(copy.snapshot), refusal);
        }
        fail_sync(task, &with_space_hint(state, replica, refusal.clone()));
    }
}

/// Has the copy repeated without its estimate, which counts preallocated, zeroed and overwritten ranges too. Returns
/// whether it had one.
fn drops_estimate(state: &State, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) -> bool {
    let Spec::AddPoint { copies, .. } = &txn.spec else { return false };
    let has_estimate = copies.iter().any(|copy| !copy.has_no_estimate && (copy.is_full() || copy.since.is_some()));
    let is_dropped = state.meta.feature_level >= LEVEL_11 && refusal.reason == Reason::NoSpace && has_estimate;
    task.progress.is_short_of_space |= is_dropped;
    is_dropped
}

fn with_space_hint(state: &State, replica: &Replica, refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::NoSpace {
        return refusal;
    }
    let name = &replica.name;
    let domain =
        state.domains.get(&replica.domain).map_or_else(|| replica.domain.to_string(), |row| row.name.to_string());
    let more = format!("add space to domain {domain}");
    space::with_holders(state, replica.domain, refusal).hint(if replica.points.is_empty() {
        format!("{more}, or create the replica in another domain")
    } else if !health::is_damaged(state, replica) {
        format!("{more}, or keep fewer points: sdm replica set {name} --keep COUNTS --prune")
    } else if state.meta.feature_level >= LEVEL_11 {
        format!(
            "damaged points keep their space; {more}, copy the files back with `sdm replica repair {name} --from MIRROR`, \
             or give up those points: sdm replica drop {name}"
        )
    } else {
        format!(
            "the repair needs space beside the damaged files; {more}, or give up all points and create the replica again: \
             sdm replica delete {name}"
        )
    })
}

/// The source on which QEMU's commit between two anchors has not started for lack of space. That job writes trimmed
/// ranges as data, but a merge with the leaf keeps them sparse.
fn source_without_space(state: &State, task: &ReplicaTask, txn: &Txn) -> Option<DiskId> {
    let (Spec::DeleteSnapshot { disk, volume, .. }, Phase::Aborted(refusal)) = (&txn.spec, &txn.phase) else {
        return None;
    };
    let is_snapshot = |row: &Volume| row.snapshot.is_some();
    let is_between_snapshots = state.volumes.get(volume).is_some_and(is_snapshot)
        && state.child_in_chain(*disk, *volume).is_some_and(is_snapshot);
    let lacks_space = txn.live().is_some() && refusal.reason == Reason::NoSpace && is_between_snapshots;
    let is_first = !task.progress.unanchored.contains(disk);
    (state.meta.feature_level >= LEVEL_10 && lacks_space && is_first).then_some(*disk)
}

fn deletion_ended(state: &State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: Option<&Refusal>) {
    let id = txn.spec.describe().disk;
    // A removal must still delete the disk of the merge or the copy that it has inherited.
    let is_inherited =
        replica.is_removed && !matches!(txn.spec, Spec::DeleteDisk { .. }) && is_on_target(replica, &txn.spec);
    if is_inherited && request_txns::of_task(state, task).is_some() {
        return;
    }
    if refusal.is_some() || matches!(txn.spec, Spec::FlattenDisk { .. }) {
        task.skipped.extend(id);
    }
    let Some(refusal) = refusal else { return };
    if let Spec::DeleteSnapshot { volume, .. } = &txn.spec {
        // An aborted commit leaves a layer without the snapshot's id.
        for disk in
            replica.current_disks_mut().filter(|disk| Some(disk.source) == id && !disk.snapshots.contains(volume))
        {
            disk.snapshots.push(*volume);
        }
    }
    // An old anchor beneath clones harms no point, and each later sync tries it again.
    let is_beneath_clones =
        backs_up_vms(state) && refusal.reason == Reason::SharedVolume && !is_on_target(replica, &txn.spec);
    if is_beneath_clones || (state.meta.feature_level >= LEVEL_10 && refusal.is_any(&PUT_OFF)) {
        return;
    }
    let error = if let Spec::DeleteDisk { .. } = txn.spec { &mut task.error } else { &mut task.cleanup_error };
    error.get_or_insert_with(|| refusal.clone());
}
