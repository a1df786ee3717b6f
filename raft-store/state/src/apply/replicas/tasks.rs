//! Begins the transactions of a replica's task, and records their outcomes.

use super::checks;
use super::level9;
use super::renewals;
use super::replaced;
use super::sources;
use crate::apply::ApplyContext;
use crate::apply::tasks::begin_step;
use crate::apply::vm::definitions;
use crate::command::Begin;
use crate::plan::increments::current_copy;
use crate::plan::replicas::anchors::own_layer;
use crate::plan::replicas::expiry;
use crate::plan::replicas::known_replica;
use crate::plan::replicas::locks::read_disk;
use crate::replicas::next_step;
use crate::state::State;
use crate::state::replicas::put_replica;
use crate::state::replicas::remove_replica;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Expiry;
use crate::tables::replicas::Method;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::SourceStatus;
use crate::tables::reply::Reply;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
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
const PUT_OFF: [Reason; 3] = [Reason::GuestPaused, Reason::ReplicaBusy, Reason::MergePostponed];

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
    state.check_open_txns()?;
    let is_limited = is_on_target(&replica, &spec) && spec.describe().moves_data;
    if let Spec::DeleteSnapshot { disk, volume, .. } = spec
        && is_on_target(&replica, &spec)
    {
        let is_base = state.volumes.get(&volume).is_some_and(|row| expiry::is_large_base(state, disk, row));
        task.progress.has_merged_base |= is_base;
    }
    let id =
        TxnId::derive("replica step", &[task.id.bytes(), &context.entropy, &state.meta.applied_index.to_be_bytes()]);
    let begin = Begin {
        initiator: task.initiator.clone(),
        reason: format!("for replica {name}"),
        lock_wait_ms: task.lock_wait_ms.unwrap_or(LOCK_WAIT_MS),
        limit: if is_limited { replica.policy.limit } else { None },
        ..Begin::internal(id, spec, unix_ms)
    };
    task.step = Some(begin.id);
    put_replica(state, Replica { task: Some(task), ..replica });
    let step = state.new_txn(&begin);
    Ok(begin_step(state, context, step, &begin, refusal))
}

fn end_task(state: &mut State, mut replica: Replica, mut task: ReplicaTask) {
    let syncs = replica.points.iter().map(|point| point.sync).collect();
    definitions::keep_versions(state, replica.created_by.uuid(), &syncs);
    if replica.is_removed && replica.targets().next().is_none() {
        return remove_replica(state, &replica.name);
    }
    renewals::release_leaves(&mut replica);
    for disk in &mut replica.disks {
        let source = disk.source;
        // A source in the trash can return with its snapshots.
        disk.snapshots.retain(|id| !state.disks.contains(&source) || own_layer(state, source, *id).is_some());
        disk.pending = None;
    }
    replica.disks.retain(|disk| {
        let has_anchors = !disk.snapshots.is_empty() && state.disks.contains(&disk.source);
        disk.source_status != SourceStatus::Dropped || disk.target.is_some() || has_anchors
    });
    let progress = std::mem::take(&mut task.progress);
    if progress.has_merged_base {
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
        (Step::Snapshot, Some(refusal)) => snapshot_failed(&mut task, txn, refusal),
        (Step::Snapshot | Step::Renewal, None) => record_snapshots(state, &mut replica, &task, txn),
        (Step::Verification(volume), _) => verification_ended(state, &replica, &mut task, txn, volume, refusal),
        (Step::Copy { .. }, Some(refusal)) => copy_failed(state, &mut replica, &mut task, txn, refusal),
        (Step::Copy { point, copies }, None) => add_point(state, &mut replica, &mut task, point, copies),
        (Step::Merge, _) => merge_ended(state, &mut replica, &mut task, txn, refusal),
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

/// The sync continues with ordinary snapshots, unless an operator has aborted it or its wait for the locks is over.
fn renewal_failed(state: &State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) {
    renewals::aborted(state, replica, txn);
    task.progress.has_failed_commit = true;
    if refusal.is_any(&[Reason::Aborted, Reason::LockWaitOver]) {
        fail_sync(task, refusal);
    }
}

fn snapshot_failed(task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) {
    let is_dirty = matches!(txn.spec, Spec::SnapshotDisks { .. }) && refusal.reason == Reason::Qcow2Dirty;
    if is_dirty && !task.repairs {
        task.repairs = true;
    } else {
        fail_sync(task, refusal);
    }
}

fn record_snapshots(state: &mut State, replica: &mut Replica, task: &ReplicaTask, txn: &Txn) {
    if let Some(vm) = replica.vm {
        definitions::save_version(state, vm, (replica.created_by.uuid(), task.id));
    }
    for disk in &mut replica.disks {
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
    match refusal {
        None => checks::record(state, volume, txn.began_unix_ms, CheckResult::Sound),
        Some(refusal) if means_damage(refusal) => {
            checks::record(state, volume, txn.began_unix_ms, CheckResult::Damaged(refusal.message.clone()));
        }
        Some(refusal) if refusal.reason == Reason::Aborted && task.point.is_some() => fail_sync(task, refusal),
        // The file may be unreadable. The sync still adds its point, but nothing expires.
        Some(refusal) => {
            task.cleanup_error.get_or_insert_with(|| refusal.clone());
            task.skipped.extend(replica.targets());
        }
    }
}

/// Makes the task verify the disk's files again if the transaction has met damage. Returns whether it will.
fn verifies_again(state: &mut State, task: &mut ReplicaTask, txn: &Txn, disk: DiskId, refusal: &Refusal) -> bool {
    let files = checks::suspect(state, txn, disk, refusal);
    task.progress.verified.retain(|volume| !files.contains(volume));
    !files.is_empty()
}

/// Gives up the files that were kept for mirrors if the domain is full. Returns whether the step is worth repeating.
fn frees_space(state: &mut State, replica: &Replica, task: &mut ReplicaTask, refusal: &Refusal) -> bool {
    if refusal.reason != Reason::NoSpace || task.progress.is_short_of_space || !replaced::release(state, replica) {
        return false;
    }
    task.progress.is_short_of_space = true;
    true
}

fn copy_failed(state: &mut State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: &Refusal) {
    // The same snapshots are copied again, without trust in the anchors.
    if refusal.reason == Reason::ReplicaDiverged && replica.must_compare.is_none() {
        replica.diverged = true;
        replica.must_compare = Some(Comparison::Diverged);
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
    if !frees_space(state, replica, task, refusal) {
        // QEMU may still lock what a cancelled commit has left of an anchor. Without its record, the cleanup deletes it.
        for disk in &mut replica.disks {
            disk.committed_leaf = None;
        }
        fail_sync(task, &with_space_hint(replica, txn, refusal.clone()));
    }
}

fn with_space_hint(replica: &Replica, txn: &Txn, refusal: Refusal) -> Refusal {
    let Spec::AddPoint { copies, .. } = &txn.spec else { return refusal };
    let name = &replica.name;
    if refusal.reason != Reason::NoSpace || replica.points.is_empty() {
        return refusal;
    }
    refusal.hint(if copies.iter().any(|copy| copy.sound_layers.is_some()) {
        format!(
            "the repair needs space beside the damaged files; add space to the domain, or give up all points and create \
             the replica again: sdm replica delete {name}"
        )
    } else {
        format!("add space to the domain, or keep fewer points: sdm replica set {name} --keep COUNTS --prune")
    })
}

fn add_point(state: &mut State, replica: &mut Replica, task: &mut ReplicaTask, point: &Point, copies: &[PointCopy]) {
    task.point = None;
    let is_level_10 = state.meta.feature_level >= LEVEL_10;
    if is_level_10 {
        sources::record_point_disks(replica);
    }
    let mut targets = Vec::new();
    for disk in &mut replica.disks {
        let Some(copy) = copies.iter().find(|copy| copy.source == disk.source) else { continue };
        disk.committed_leaf = None;
        disk.target = copy.target.or_else(|| state.disk_named(&copy.name).map(|row| row.id));
        disk.format = sources::own_base(state, disk.source).map_or(disk.format, |base| base.format);
        targets.extend(disk.target);
        let is_repair = copy.sound_layers.is_some();
        if is_repair && let Some(target) = disk.target {
            remove_lost_disk(state, &mut replica.points, target, &disk.name);
        }
    }
    replica.increments += 1;
    if point.method != Method::Increment {
        replica.increments = 0;
        replica.compared_ms = state.meta.clock_ms;
        replica.diverged &= replica.must_compare == Some(Comparison::Diverged);
    }
    replica.must_compare = None;
    replica.epoch = state.meta.epoch;
    replica.sync_error = None;
    if is_level_10 {
        replica.points.push(Point { disks: targets, ..point.clone() });
        renewals::hold_sound_point(state, replica, task, &point.name, copies);
        remove_merged_points(state, replica);
        task.progress.expiry = Expiry::AfterSync;
    } else {
        replica.points.push(point.clone());
        level9::expire_points(state, replica);
    }
}

fn has_snapshot(state: &State, disk: DiskId, name: &Name) -> bool {
    state.disks.get(&disk).is_some_and(|disk| state.snapshot_named(disk, name).is_some())
}

/// Removes a repaired disk from the points that it has lost. They keep their other disks.
fn remove_lost_disk(state: &State, points: &mut Vec<Point>, target: DiskId, name: &Name) {
    for point in points.iter_mut() {
        if point.disks.contains(&target) && !has_snapshot(state, target, &point.name) {
            point.disks.retain(|disk| *disk != target);
            point.missing.push(name.clone());
        }
    }
    points.retain(|point| !point.disks.is_empty());
}

/// Removes the points that one of their disks no longer has. The backup of a restored cluster can name such points too.
fn remove_merged_points(state: &State, replica: &mut Replica) {
    replica.points.retain(|point| point.disks.iter().all(|disk| has_snapshot(state, *disk, &point.name)));
    replica.policy.held.retain(|name| replica.points.iter().any(|point| point.name == *name));
}

/// Records a merge of the replica's layers, or the new digest after one.
fn merge_ended(state: &mut State, replica: &mut Replica, task: &mut ReplicaTask, txn: &Txn, refusal: Option<&Refusal>) {
    let Some(disk) = txn.spec.describe().disk else { return };
    remove_merged_points(state, replica);
    task.progress.rewritten = None;
    if txn.is_merge_in_place() {
        // The written file has lost its digest, also if the merge has failed.
        let written = task.progress.in_place.and_then(|[_, upper]| state.volumes.get(&upper));
        task.progress.rewritten = written.filter(|row| !row.has_checksum()).map(|row| (disk, row.id));
    }
    let Some(refusal) = refusal else { return };
    if frees_space(state, replica, task, refusal) {
        return;
    }
    if let Spec::DeleteSnapshot { volume, in_place: false, .. } = txn.spec
        && refusal.reason == Reason::NoSpace
        && task.progress.expiry == Expiry::Prune
    {
        task.progress.in_place = state.child_in_chain(disk, volume).map(|upper| [volume, upper.id]);
        return;
    }
    verifies_again(state, task, txn, disk, refusal);
    task.skipped.push(disk);
    // A hold or a longer retention has stopped the merge.
    let is_withdrawn = refusal.reason == Reason::ReplicaReadOnly;
    if !refusal.is_any(&PUT_OFF) && !is_withdrawn {
        let error = with_merge_hint(replica, task.progress.expiry, refusal.clone());
        task.cleanup_error.get_or_insert(error);
    }
}

/// Replaces the hint of a merge that lacks space, because an operator cannot delete a replica's snapshots.
fn with_merge_hint(replica: &Replica, expiry: Expiry, refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::NoSpace {
        return refusal;
    }
    let prune = format!("sdm replica set {} --prune", replica.name);
    refusal.hint(match expiry {
        Expiry::Prune => format!("add space to the domain, and then merge again: {prune}"),
        Expiry::Off | Expiry::AfterSync => format!("add space to the domain, or merge in place: {prune}"),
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
    if refusal.is_some() || matches!(txn.spec, Spec::FlattenDisk { .. }) {
        task.skipped.extend(id);
    }
    let Some(refusal) = refusal else { return };
    if let Spec::DeleteSnapshot { volume, .. } = &txn.spec {
        // An aborted commit leaves a layer without the snapshot's id.
        for disk in replica.disks.iter_mut().filter(|disk| Some(disk.source) == id && !disk.snapshots.contains(volume))
        {
            disk.snapshots.push(*volume);
        }
    }
    if state.meta.feature_level >= LEVEL_10 && refusal.is_any(&PUT_OFF) {
        return;
    }
    let error = if let Spec::DeleteDisk { .. } = txn.spec { &mut task.error } else { &mut task.cleanup_error };
    error.get_or_insert_with(|| refusal.clone());
}
