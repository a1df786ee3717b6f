//! Commits the requests about replicas, and follows the transactions of their tasks.

use crate::apply::vm::definitions;
use std::collections::BTreeSet;

use sdm_proto::human::utc_text;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

use crate::apply::ApplyContext;
use crate::command::Begin;
use crate::plan::replicas::SPARE_LAYERS;
use crate::plan::replicas::derived_name;
use crate::plan::replicas::is_slot_due;
use crate::plan::replicas::known_replica;
use crate::replicas::next_step;
use crate::replicas::own_layer;
use crate::reply::Reply;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::replicas::put_replica;
use crate::state::replicas::remove_replica;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Method;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Policy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaChange;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::Task;
use crate::tables::retention::DAY_S;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;

/// How long each transaction of a task waits for its locks. A longer wait would hold up the requests behind it.
const LOCK_WAIT_MS: u64 = 5 * 60_000;
/// Merging a large expired base rewrites the whole disk, so that happens only this often.
const BASE_MERGE_INTERVAL_MS: u64 = 7 * DAY_S * 1000;

pub(in crate::apply) fn commit_change(
    state: &mut State,
    context: &mut ApplyContext,
    txn: Txn,
    name: &Name,
    change: &ReplicaChange,
) {
    let mut replica = state.replicas.get(name).cloned().or_else(|| new_replica(state, &txn, name, change));
    let running = replica.as_ref().and_then(|replica| replica.task.as_ref()?.step);
    let task = Task {
        id: txn.id,
        initiator: txn.initiator.clone(),
        point: None,
        is_scheduled: false,
        step: running,
        repairs: false,
        skipped: Vec::new(),
        error: None,
        cleanup_error: None,
    };
    if let Some(replica) = &mut replica {
        match change {
            ReplicaChange::Create { policy, local_s, .. } | ReplicaChange::Set { policy, local_s, .. } => {
                replica.policy = replica.policy.with(policy);
                if policy.every_s.is_some() || policy.at_s.is_some() || policy.time_zone.is_some() {
                    replica.scheduled_until_s = *local_s;
                }
                if let ReplicaChange::Set { prune: true, .. } = change {
                    expire_points(state, replica);
                    replica.task = Some(task);
                }
            }
            &ReplicaChange::Sync { compare, is_scheduled, local_s } => {
                if is_scheduled && is_slot_due(replica, local_s) {
                    (replica.scheduled_until_s, replica.failures) = (local_s, 0);
                }
                let method = if compare { Method::Comparison(Comparison::Requested) } else { Method::Increment };
                let point = point_name(state, replica, local_s).map(|name| Point {
                    name,
                    sync: txn.id,
                    unix_ms: txn.began_unix_ms,
                    local_s,
                    method,
                });
                replica.task = Some(Task { point, is_scheduled, ..task });
            }
            ReplicaChange::Promote | ReplicaChange::Delete => {
                if *change == ReplicaChange::Promote {
                    replica.disks.iter_mut().for_each(|disk| disk.target = None);
                    replica.points.clear();
                }
                (replica.is_removed, replica.task) = (true, Some(task));
            }
        }
    }
    let is_removed = replica.as_ref().is_some_and(|replica| replica.is_removed);
    replica.into_iter().for_each(|replica| put_replica(state, replica));
    // An aborted deletion of an anchor would only have to be repeated.
    let is_obsolete = |id: &TxnId| {
        state.txns.get(id).is_some_and(|step| matches!(step.spec, Spec::AddPoint { .. } | Spec::FlattenDisk { .. }))
    };
    if let Some(step) = running.filter(|step| is_removed && is_obsolete(step)) {
        let refusal = Refusal::new(Class::Aborted, Reason::Aborted, format!("replica {name} is being removed"));
        state.abort(context, step, refusal, true);
    }
    state.end(context, txn, Phase::Committed(Outcome::default()));
}

fn new_replica(state: &State, txn: &Txn, name: &Name, change: &ReplicaChange) -> Option<Replica> {
    let ReplicaChange::Create { disks, vm, domain, .. } = change else { return None };
    let disk = |source: &DiskId| {
        let (name, format) = (state.disks.get(source)?.name.clone(), own_format(state, *source)?);
        Some(ReplicaDisk { source: *source, name, format, target: None, snapshots: Vec::new(), pending: None })
    };
    Some(Replica {
        name: name.clone(),
        created_by: txn.id,
        created_unix_ms: txn.began_unix_ms,
        domain: *domain,
        vm: *vm,
        disks: disks.iter().map(disk).collect::<Option<_>>()?,
        policy: Policy::default(),
        points: Vec::new(),
        task: None,
        last_task: None,
        scheduled_until_s: 0,
        failures: 0,
        ended_ms: 0,
        doubt: None,
        epoch: state.meta.epoch,
        increments: 0,
        compared_ms: 0,
        merged_ms: state.meta.clock_ms,
        diverged: false,
        is_removed: false,
    })
}

fn own_format(state: &State, disk: DiskId) -> Option<Format> {
    state.chain(disk).find(|row| row.disk == disk).map(|row| row.format)
}

/// The local time, such as `2026-12-24-020000`, with a number if a snapshot has that name already.
fn point_name(state: &State, replica: &Replica, local_s: u64) -> Option<Name> {
    let time = utc_text(local_s.saturating_mul(1000)).replace('T', "-").replace([':', 'Z'], "");
    let disks = replica.disks.iter().flat_map(|disk| disk.target.into_iter().chain([disk.source]));
    let taken: BTreeSet<&Name> =
        disks.flat_map(|disk| state.chain(disk)).filter_map(|row| Some(&row.snapshot.as_ref()?.name)).collect();
    let numbered = (2..taken.len() + 2).map(|number| format!("{time}-{number}"));
    let mut names = std::iter::once(time.clone()).chain(numbered).filter_map(|text| text.parse::<Name>().ok());
    names.find(|name| {
        !taken.contains(name) && derived_name(&replica.name, name).is_some_and(|anchor| !taken.contains(&anchor))
    })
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
    let begin = Begin {
        id: TxnId::derive(
            "replica step",
            &[task.id.bytes(), &context.entropy, &state.meta.applied_index.to_be_bytes()],
        ),
        request_hash: [0; 32],
        not_after_ms: 0,
        looked_up_ms: 0,
        unix_ms,
        initiator: task.initiator.clone(),
        reason: format!("for replica {name}"),
        lock_wait_ms: LOCK_WAIT_MS,
        limit: replica.policy.limit.filter(|_| matches!(spec, Spec::AddPoint { .. } | Spec::FlattenDisk { .. })),
        spec,
        under: None,
        labels: Default::default(),
    };
    task.step = Some(begin.id);
    put_replica(state, Replica { task: Some(task), ..replica });
    let Some(refusal) = refusal else { return Ok(state.open_txn(context, &begin)) };
    state.refuse(context, state.new_txn(&begin), refusal.clone());
    Ok(Reply::Txn(begin.id))
}

fn end_task(state: &mut State, mut replica: Replica, task: Task) {
    definitions::keep_versions(
        state,
        replica.created_by.uuid(),
        &replica.points.iter().map(|point| point.sync).collect(),
    );
    if replica.is_removed && replica.disks.iter().all(|disk| disk.target.is_none()) {
        return remove_replica(state, &replica.name);
    }
    for disk in &mut replica.disks {
        let source = disk.source;
        // A source in the trash can return with its snapshots.
        disk.snapshots.retain(|id| !state.disks.contains(&source) || own_layer(state, source, *id).is_some());
        disk.pending = None;
    }
    replica.failures = match &task.error {
        Some(error) if task.is_scheduled && error.reason != Reason::Aborted => replica.failures.saturating_add(1),
        Some(_) | None => 0,
    };
    put_replica(state, Replica { last_task: Some(task), ended_ms: state.meta.clock_ms, ..replica });
}

/// Records the outcome of a transaction in the replica that waits for it, in the same entry.
pub(in crate::apply) fn step_ended(state: &mut State, txn: &Txn) {
    let Some(mut replica) = state.index.replica_steps.get(&txn.id).and_then(|name| state.replicas.get(name)).cloned()
    else {
        return;
    };
    let Some(mut task) = replica.task.take() else { return };
    task.step = None;
    let refusal =
        if let Phase::Aborted(refusal) | Phase::Refused(refusal) = &txn.phase { Some(refusal.clone()) } else { None };
    if let Spec::CreateSnapshot { .. } | Spec::SnapshotDisks { .. } | Spec::AddPoint { .. } = txn.spec {
        match (refusal, &txn.spec) {
            // The same snapshots are copied again, without trust in the anchors.
            (Some(refusal), _) if refusal.reason == Reason::ReplicaDiverged && replica.doubt.is_none() => {
                (replica.diverged, replica.doubt) = (true, Some(Comparison::Diverged));
            }
            (Some(refusal), Spec::SnapshotDisks { .. }) if refusal.reason == Reason::Qcow2Dirty && !task.repairs => {
                task.repairs = true;
            }
            (Some(refusal), _) => task.error = task.point.take().map(|_| refusal),
            (None, Spec::AddPoint { point, copies, .. }) => {
                task.point = None;
                add_point(state, &mut replica, point, copies);
            }
            (None, _) => {
                if let Some(vm) = replica.vm {
                    definitions::save_version(state, vm, (replica.created_by.uuid(), task.id));
                }
                for disk in &mut replica.disks {
                    let made = state
                        .chain(disk.source)
                        .find(|row| row.snapshot.as_ref().is_some_and(|snapshot| snapshot.txn == txn.id));
                    let id = made.and_then(Volume::snapshot_id);
                    disk.snapshots.extend(id);
                    disk.pending = id.or(disk.pending);
                }
            }
        }
    } else {
        let id = txn.spec.describe().disk;
        if let (Spec::DeleteSnapshot { volume, .. }, Some(_)) = (&txn.spec, &refusal) {
            // An aborted commit leaves a layer without the snapshot's id.
            let disk =
                replica.disks.iter_mut().find(|disk| Some(disk.source) == id && !disk.snapshots.contains(volume));
            disk.into_iter().for_each(|disk| disk.snapshots.push(*volume));
        }
        task.skipped.extend(id.filter(|_| refusal.is_some() || matches!(txn.spec, Spec::FlattenDisk { .. })));
        let error = if let Spec::DeleteDisk { .. } = txn.spec { &mut task.error } else { &mut task.cleanup_error };
        *error = error.take().or(refusal);
    }
    put_replica(state, Replica { task: Some(task), ..replica });
}

fn add_point(state: &mut State, replica: &mut Replica, point: &Point, copies: &[PointCopy]) {
    for (disk, copy) in replica.disks.iter_mut().zip(copies) {
        disk.target = copy.target.or_else(|| state.disk_named(&copy.name).map(|row| row.id));
        disk.format = own_format(state, disk.source).unwrap_or(disk.format);
    }
    replica.increments += 1;
    if point.method != Method::Increment {
        (replica.increments, replica.compared_ms) = (0, state.meta.clock_ms);
        replica.diverged &= replica.doubt == Some(Comparison::Diverged);
    }
    (replica.doubt, replica.epoch) = (None, state.meta.epoch);
    replica.points.push(point.clone());
    expire_points(state, replica);
}

/// Removes the names of the points that the retention drops. The cleanup then merges their layers.
fn expire_points(state: &mut State, replica: &mut Replica) {
    // The backup of a restored cluster can name points that were merged since.
    let targets = || replica.disks.iter().filter_map(|disk| state.disks.get(&disk.target?));
    replica.points.retain(|point| targets().all(|disk| state.snapshot_named(disk, &point.name).is_some()));
    let times: Vec<u64> = replica.points.iter().map(|point| point.local_s).collect();
    let mut kept = replica.policy.keep.select(&times).into_iter();
    replica.points.retain(|_| kept.next().unwrap_or(true));
    let is_due = state.meta.clock_ms.saturating_sub(replica.merged_ms) >= BASE_MERGE_INTERVAL_MS;
    let has_room = (replica.points.len() as u64) < state.meta.settings.chain_max.saturating_sub(SPARE_LAYERS);
    let is_expired = |row: &Volume| {
        row.snapshot
            .as_ref()
            .is_some_and(|own| own.origin.is_some() && replica.points.iter().all(|point| point.name != own.name))
    };
    let mut merges_base = false;
    for disk in replica.disks.iter().filter_map(|disk| disk.target) {
        let chain: Vec<Volume> = state.chain(disk).cloned().collect();
        // A base stays as a snapshot that is no point, unless it is hardly larger than the layer above it.
        let is_large = matches!(&chain[..], [base, next, ..] if base.allocated_bytes / 2 > next.allocated_bytes);
        // A merge that lacks the space for the base would not merge the layers above it either.
        let fits = state
            .check_space(replica.domain, chain.iter().map(|row| row.allocated_bytes).fold(0, u64::saturating_add))
            .is_ok();
        for row in chain.into_iter().skip(usize::from(is_large && has_room && !(is_due && fits))).filter(is_expired) {
            merges_base |= row.parent.is_none() && is_large;
            state.put_volume(Volume { snapshot: None, ..row });
        }
    }
    if merges_base {
        replica.merged_ms = state.meta.clock_ms;
    }
}

/// Makes the next sync compare, because the data of this disk's snapshots may have changed outside sdm.
pub(in crate::apply) fn distrust(state: &mut State, disk: DiskId) {
    for replica in replicas_of(state, disk).cloned().collect::<Vec<_>>() {
        put_replica(state, Replica { doubt: replica.doubt.or(Some(Comparison::ChangedOutside)), ..replica });
    }
}

/// Like [`distrust`], for every disk that uses the volume.
pub(in crate::apply) fn distrust_volume(state: &mut State, volume: VolumeId) {
    let users: Vec<DiskId> = state.users_of(volume).take_while(|_| !state.replicas.is_empty()).collect();
    users.into_iter().for_each(|disk| distrust(state, disk));
}

/// Call when a disk leaves the catalog. A source can return, from the trash or with its domain.
pub(in crate::apply) fn disk_removed(state: &mut State, id: DiskId) {
    distrust(state, id);
    if let Some(mut replica) = holding_replica(state, id).cloned() {
        replica.disks.iter_mut().for_each(|disk| disk.target = disk.target.filter(|target| *target != id));
        replica.points.clear();
        put_replica(state, replica);
    }
}
