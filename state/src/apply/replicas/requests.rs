//! Commits the requests about replicas.

use super::checks;
use super::level9;
use super::replaced;
use super::request_txns;
use super::sources;
use crate::apply::ApplyContext;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::apply::stamps;
use crate::plan::replicas::derived_name;
use crate::plan::replicas::is_slot_due;
use crate::state::State;
use crate::state::definitions::put_definition;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::put_replica;
use crate::tables::definitions::DefinedVm;
use crate::tables::gc::proof::Proof;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Expiry;
use crate::tables::replicas::Method;
use crate::tables::replicas::Point;
use crate::tables::replicas::Policy;
use crate::tables::replicas::PolicyChange;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaChange;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::SourceStatus;
use crate::tables::replicas::TaskProgress;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::human::utc_text;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

pub(in crate::apply) fn commit_change(
    state: &mut State,
    context: &mut ApplyContext,
    txn: Txn,
    name: &Name,
    change: &ReplicaChange,
) {
    let replica = match state.replicas.get(name) {
        Some(replica) => Some(replica.clone()),
        None => new_replica(state, &txn, name, change),
    };
    let mut outcome = Outcome::default();
    let is_promotion = matches!(change, ReplicaChange::Promote | ReplicaChange::PromoteVm(_));
    if let Some(replica) = replica {
        if is_promotion && state.meta.feature_level >= LEVEL_12 {
            outcome.promoted.clone_from(&replica.disks);
        }
        change_replica(state, context, replica, &txn, change);
    }
    if let ReplicaChange::PromoteVm(promoted) = change {
        put_definition(state, DefinedVm::new(promoted.definition.clone(), promoted.firmware.clone()));
    }
    let has_task = state.replicas.get(name).is_some_and(|row| row.task.as_ref().is_some_and(|task| task.id == txn.id));
    // A promotion is complete although its task deletes the anchors, because the source's storage may be lost.
    if has_task && !is_promotion && state.meta.feature_level >= LEVEL_12 {
        return request_txns::keep_open(state, context, txn);
    }
    state.end(context, txn, Phase::Committed(outcome));
}

fn change_replica(
    state: &mut State,
    context: &mut ApplyContext,
    mut replica: Replica,
    txn: &Txn,
    change: &ReplicaChange,
) {
    let running_step = replica.task.as_ref().and_then(|task| task.step);
    let task = new_task(txn, running_step);
    apply_change(state, &mut replica, task, txn, change);
    if let Some(vm) = replica.vm.filter(|_| replica.policy.every_s > 0) {
        state.meta.backups.excluded_vms.remove(&vm);
    }
    let name = replica.name.clone();
    let is_removed = replica.is_removed;
    put_replica(state, replica);

    let Some(step) = running_step else { return };
    if is_removed && is_obsolete(state, &name, step) {
        let refusal = Refusal::new(Class::Aborted, Reason::Aborted, format!("replica {name} is being removed"));
        state.abort(context, step, refusal, true);
    }
}

/// Whether a removal aborts the step. An aborted deletion of an anchor would only have to be repeated.
fn is_obsolete(state: &State, name: &Name, step: TxnId) -> bool {
    let (Some(replica), Some(txn)) = (state.replicas.get(name), state.txns.get(&step)) else { return false };
    if let Spec::DeleteSnapshot { disk, in_place, .. } = txn.spec {
        return !in_place && replica.disks.iter().all(|own| own.source != disk);
    }
    matches!(
        txn.spec,
        Spec::AddPoint { .. }
            | Spec::RenewAnchors { .. }
            | Spec::FlattenDisk { .. }
            | Spec::VerifyVolume { .. }
            | Spec::RevertSnapshot { .. }
    )
}

fn new_task(txn: &Txn, step: Option<TxnId>) -> ReplicaTask {
    ReplicaTask {
        id: txn.id,
        initiator: txn.initiator.clone(),
        point: None,
        is_scheduled: false,
        step,
        repairs: false,
        skipped: Vec::new(),
        error: None,
        cleanup_error: None,
        lock_wait_ms: None,
        progress: TaskProgress::default(),
        discards_saves: txn.discards_saves,
    }
}

fn apply_change(state: &mut State, replica: &mut Replica, task: ReplicaTask, txn: &Txn, change: &ReplicaChange) {
    match change {
        ReplicaChange::Create { policy, local_s, .. } => {
            set_policy(state, replica, policy, *local_s);
            sources::take_recovered_targets(state, replica);
        }
        ReplicaChange::Set { policy, local_s, prune } => {
            set_policy(state, replica, policy, *local_s);
            if !policy.hold.is_empty() {
                stamps::order_held(state, replica, txn.id);
            }
            if *prune {
                start_prune(state, replica, task);
            }
        }
        &ReplicaChange::Sync { compare, is_scheduled, local_s, lock_wait_ms } => {
            if is_scheduled && is_slot_due(replica, local_s) {
                replica.scheduled_until_s = local_s;
                replica.failures = 0;
            }
            sources::resolve(state, replica, &[]);
            sources::take_recovered_targets(state, replica);
            let mut task = ReplicaTask { is_scheduled, lock_wait_ms, ..task };
            if replica.sources().next().is_some() {
                task.point = new_point(state, replica, txn, local_s, compare);
            } else {
                let message = format!("replica {} has no source disk left", replica.name);
                let hint =
                    format!("sdm replica show {0}; to copy a disk: sdm replica set {0} --include DISK", replica.name);
                task.error = Some(Refusal::new(Class::NotFound, Reason::DiskNotFound, message).hint(hint));
            }
            replica.task = Some(task);
        }
        ReplicaChange::Promote | ReplicaChange::PromoteVm(_) | ReplicaChange::Delete => {
            request_txns::end_replaced(state, replica, txn.id);
            replaced::release(state, replica);
            if *change != ReplicaChange::Delete {
                checks::forget(state, replica);
                for disk in &mut replica.disks {
                    disk.target = None;
                }
                retire(state, Retired::Points(replica, &|_| true), Proof::Ordered);
            }
            replica.is_removed = true;
            replica.task = Some(task);
            replica.sync_error = None;
        }
    }
}

fn set_policy(state: &mut State, replica: &mut Replica, change: &PolicyChange, local_s: u64) {
    replica.policy = replica.policy.with(change);
    if change.changes_shared_settings() || change.subject.is_some() {
        replica.follows_policy = false;
    }
    if change.changes_schedule() {
        replica.scheduled_until_s = local_s;
    }
    if let Some(subject) = change.subject {
        replica.vm = subject.vm();
        replica.last_vm_name = None;
    }
    retire(state, Retired::Points(replica, &|point| change.drop.contains(&point.name)), Proof::Ordered);
    if change.changes_disks() {
        sources::resolve(state, replica, &change.include);
    }
}

fn start_prune(state: &mut State, replica: &mut Replica, mut task: ReplicaTask) {
    if state.meta.feature_level >= LEVEL_10 {
        sources::record_point_disks(replica);
        replaced::release(state, replica);
        task.progress = TaskProgress { expiry: Expiry::Prune, is_short_of_space: true, ..TaskProgress::default() };
    } else {
        level9::expire_points(state, replica);
    }
    if state.meta.feature_level >= LEVEL_12 {
        task.progress.points_before = replica.points.len();
    }
    replica.task = Some(task);
}

fn new_point(state: &State, replica: &Replica, txn: &Txn, local_s: u64, compare: bool) -> Option<Point> {
    let missing = replica.disks.iter().filter(|disk| disk.source_status == SourceStatus::Missing);
    Some(Point {
        name: point_name(state, replica, local_s)?,
        sync: txn.id,
        unix_ms: txn.began_unix_ms,
        local_s,
        method: if compare { Method::Comparison(Comparison::Requested) } else { Method::Increment },
        disks: Vec::new(),
        missing: missing.map(|disk| disk.name.clone()).collect(),
        sequence: backs_up_vms(state).then(|| next_sequence(state)),
        damaged_sources: Vec::new(),
    })
}

/// The log's index goes back at a restore of the cluster, but the epoch then grows.
fn next_sequence(state: &State) -> u64 {
    const ENTRIES_PER_EPOCH: u64 = 1_000_000_000_000;
    state.meta.epoch.saturating_mul(ENTRIES_PER_EPOCH).saturating_add(state.meta.applied_index)
}

pub(super) fn new_replica(state: &State, txn: &Txn, name: &Name, change: &ReplicaChange) -> Option<Replica> {
    let ReplicaChange::Create { disks, vm, domain, policy, .. } = change else { return None };
    let disks = disks.iter().filter(|id| !policy.exclude.contains(&Exclusion::Disk(**id)));
    Some(Replica {
        name: name.clone(),
        created_by: txn.id,
        created_unix_ms: txn.began_unix_ms,
        domain: *domain,
        vm: *vm,
        disks: disks.map(|id| sources::new_disk(state, *id)).collect::<Option<_>>()?,
        policy: Policy::default(),
        points: Vec::new(),
        task: None,
        last_task: None,
        scheduled_until_s: 0,
        failures: 0,
        ended_ms: 0,
        must_compare: None,
        epoch: state.meta.epoch,
        increments: 0,
        compared_ms: 0,
        merged_ms: state.meta.clock_ms,
        diverged: false,
        is_removed: false,
        sync_error: None,
        follows_policy: false,
        mirrored: None,
        last_vm_name: None,
    })
}

/// The local time, such as `2026-12-24-020000`, with a number if a snapshot has that name already.
fn point_name(state: &State, replica: &Replica, local_s: u64) -> Option<Name> {
    let time = utc_text(local_s.saturating_mul(1000)).replace('T', "-").replace([':', 'Z'], "");
    let taken = snapshot_names(state, replica);
    for number in 1..=taken.len() + 1 {
        let text = if number == 1 { time.clone() } else { format!("{time}-{number}") };
        let Ok(name) = text.parse::<Name>() else { continue };
        let Some(anchor) = derived_name(&replica.name, &name) else { continue };
        if !taken.contains(&name) && !taken.contains(&anchor) {
            return Some(name);
        }
    }
    None
}

/// The names of the snapshots of the replica's disks and of their sources.
fn snapshot_names<'s>(state: &'s State, replica: &Replica) -> BTreeSet<&'s Name> {
    let mut names = BTreeSet::new();
    for disk in &replica.disks {
        for id in disk.target.into_iter().chain([disk.source]) {
            let snapshots = state.chain(id).filter_map(|row| row.snapshot.as_ref());
            names.extend(snapshots.map(|snapshot| &snapshot.name));
        }
    }
    names
}
