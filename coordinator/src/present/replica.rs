//! Converts a replica to its API message. Its ages and its schedule use this member's wall clock.

use crate::present::health::replicas::is_overdue;
use crate::present::health::replicas::newest_ms;
use crate::present::health::replicas::of_replica;
use crate::present::health::replicas::replica_error;
use sdm_state::replicas::is_archived;
use sdm_state::replicas::locations;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Txn;
use std::collections::BTreeSet;
use uuid::Uuid;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::order::DiskProperties;
use sdm_proto::order::STABLE_DIRECTORY;
use sdm_proto::order::stable_directory_name;
use sdm_proto::runtime::unix_ms;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::coverage;
use sdm_state::replicas::coverage::Omission;
use sdm_state::replicas::expiry;
use sdm_state::replicas::health;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::replicas::Comparison;
use sdm_state::tables::replicas::Exclusion;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::Point;
use sdm_state::tables::replicas::Policy;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::replicas::ReplicaDisk;
use sdm_state::tables::replicas::ReplicaTask;
use sdm_state::tables::replicas::SourceStatus;

const STATUS_REPLICAS_MAX: usize = 100;

/// The present time in the policy's time zone, in seconds since 1970. A member without that zone uses UTC.
pub(crate) fn local_seconds(policy: &Policy) -> u64 {
    let now_s = unix_ms() / 1000;
    let now = i64::try_from(now_s).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    let zone = if policy.time_zone == "UTC" { None } else { TimeZone::get(&policy.time_zone).ok() };
    let (Some(zone), Some(now)) = (zone, now) else { return now_s };
    now_s.saturating_add_signed(zone.to_offset(now).seconds().into())
}

fn state_word(state: &State, row: &Replica) -> &'static str {
    match &row.task {
        Some(_) if row.is_removed => "removing",
        Some(_) => "syncing",
        None if health::is_damaged(state, row) => "damaged",
        None if is_archived(state, row) => "archived",
        None if replica_error(row).is_some() => "failed",
        None if is_overdue(state, row) => "overdue",
        None if newest_ms(state, row).is_none() => "empty",
        None if !coverage::omissions(state, row).is_empty() => "incomplete",
        None if locations::split(state, row).is_some() => "split",
        None => "ok",
    }
}

pub(crate) fn promoted_disks(state: &State, txn: &Txn) -> Vec<v1::ReplicaDisk> {
    let Phase::Committed(outcome) = &txn.phase else { return Vec::new() };
    outcome.promoted.iter().map(|own| disk(state, own)).collect()
}

fn disk(state: &State, disk: &ReplicaDisk) -> v1::ReplicaDisk {
    let target = disk.target.and_then(|id| state.disks.get(&id));
    let (name, id) = target.map(|target| (target.name.to_string(), target.id.to_string())).unwrap_or_default();
    let status = match disk.source_status {
        SourceStatus::Source => "source",
        SourceStatus::Missing => "missing",
        SourceStatus::Dropped => "dropped",
        SourceStatus::Retired => "retired",
    };
    v1::ReplicaDisk {
        source: disk.name.to_string(),
        source_name: state.disks.get(&disk.source).map(|source| source.name.to_string()).unwrap_or_default(),
        source_id: disk.source.to_string(),
        disk: name,
        disk_id: id,
        format: disk.format.as_str().to_owned(),
        standing: status.to_owned(),
        ..Default::default()
    }
}

/// `None` if the point has lost a snapshot's name, as in the recovery of a cluster.
fn point(state: &State, row: &Replica, point: &Point, expired: &[&Name]) -> Option<v1::ReplicaPoint> {
    let layer = |disk: DiskId| state.snapshot_named(state.disks.get(&disk)?, &point.name);
    let layers = row.targets_of(point).into_iter().map(layer).collect::<Option<Vec<_>>>()?;
    let (method, reason) = match point.method {
        Method::Full => ("full", ""),
        Method::Increment => ("increment", ""),
        Method::Comparison(reason) => ("comparison", comparison_text(reason)),
    };
    Some(v1::ReplicaPoint {
        name: point.name.to_string(),
        created_unix_ms: point.unix_ms,
        has_vm: state.vm_versions.contains(&(row.created_by.uuid(), point.sync)),
        method: method.to_owned(),
        method_reason: reason.to_owned(),
        allocated_bytes: layers.iter().map(|layer| layer.allocated_bytes).sum(),
        frozen: layers.iter().filter_map(|layer| layer.snapshot.as_ref()?.frozen).min(),
        sync_id: point.sync.to_string(),
        damaged: !health::is_sound(state, row, point),
        damaged_sources: point.damaged_sources.iter().map(ToString::to_string).collect(),
        held: row.policy.held.contains(&point.name),
        expired: expired.contains(&&point.name),
        ..Default::default()
    })
}

fn settings(policy: &Policy) -> v1::ReplicaSettings {
    v1::ReplicaSettings {
        every_seconds: Some(policy.every_s),
        at_seconds: Some(policy.at_s),
        time_zone: Some(policy.time_zone.clone()),
        keep: Some(policy.keep.to_string()),
        limit_bytes_per_second: Some(Rate::to_wire(policy.limit)),
        anchor: Some(policy.anchor),
        verify_every_seconds: Some(policy.verify_every_s()),
        keep_replaced_seconds: Some(policy.keep_replaced_s()),
        mirror_every_seconds: Some(policy.mirror_every_s()),
    }
}

pub(crate) fn backup_policy(state: &State) -> Option<v1::BackupPolicy> {
    let backups = &state.meta.backups;
    let policy = backups.policy.as_ref()?;
    let now_s = local_seconds(&policy.settings);
    Some(v1::BackupPolicy {
        domain: super::domain_label(state, policy.domain),
        settings: Some(settings(&policy.settings)),
        next_sync_in_ms: policy.settings.next_after(now_s).map_or(0, |next_s| (next_s - now_s) * 1000),
        excluded_vms: backups.excluded_vms.iter().filter_map(|vm| vm_name(state, *vm)).collect(),
    })
}

/// `None` for a disk that no longer exists.
fn exclusion(state: &State, exclusion: &Exclusion) -> Option<String> {
    match exclusion {
        Exclusion::Disk(id) => state.disks.get(id).map(|disk| disk.name.to_string()),
        Exclusion::Device(device) => Some(device.clone()),
    }
}

fn stable_directory(state: &State, row: &Replica) -> Option<String> {
    let domain = state.domains.get(&row.domain).filter(|domain| domain.block.is_none())?;
    let name = stable_directory_name(&row.name, row.created_by);
    let path = format!("{}/{}/{STABLE_DIRECTORY}/{name}", domain.location, domain.id);
    (state.meta.feature_level >= LEVEL_10).then_some(path)
}

pub(crate) fn vm_name(state: &State, vm: Uuid) -> Option<String> {
    let defined = state.definitions.get(&vm).map(|row| &row.definition.name);
    defined.or_else(|| Some(&state.runs.get(&vm)?.name)).cloned()
}

/// The last name of the replica's VM, and its name at its last point.
pub(crate) fn earlier_vm_names<'s>(state: &'s State, row: &'s Replica) -> impl Iterator<Item = &'s str> {
    let mut keys = row.points.iter().rev().map(|point| (row.created_by.uuid(), point.sync));
    let at_point = keys.find_map(|key| state.vm_versions.get(&key)).map(|version| version.definition.name.as_str());
    row.last_vm_name.as_deref().into_iter().chain(at_point)
}

/// Converts a replica for a list. `replica_detail` adds the large parts.
pub(crate) fn replica(state: &State, row: &Replica) -> v1::Replica {
    let policy = &row.policy;
    let expired = expiry::expired_points(state, row);
    let next_s =
        if row.is_removed || is_archived(state, row) { None } else { policy.next_after(row.scheduled_until_s) };
    let omission = |Omission { text, hint }| v1::ReplicaOmission { text, hint };
    let replaced = row.disks.iter().flat_map(|disk| &disk.replaced).filter_map(|id| state.garbage.get(id));
    let vm = row.vm.and_then(|vm| vm_name(state, vm));
    let last_vm = earlier_vm_names(state, row).next().filter(|_| row.vm.is_some() && vm.is_none());
    v1::Replica {
        name: row.name.to_string(),
        id: row.created_by.to_string(),
        vm_id: row.vm.map(|vm| vm.to_string()).unwrap_or_default(),
        vm: vm.unwrap_or_default(),
        last_vm: last_vm.unwrap_or_default().to_owned(),
        health: Some(super::health(of_replica(state, row, unix_ms()))),
        domain: super::domain_label(state, row.domain),
        directory: stable_directory(state, row).unwrap_or_default(),
        state: state_word(state, row).to_owned(),
        disks: row.disks.iter().map(|own| disk(state, own)).collect(),
        settings: Some(settings(policy)),
        points: row.points.iter().filter_map(|own| point(state, row, own, &expired)).collect(),
        age_ms: newest_ms(state, row).map(|ms| unix_ms().saturating_sub(ms)),
        next_sync_in_ms: next_s.map(|next_s| next_s.saturating_sub(local_seconds(policy)) * 1000),
        task: row.task.as_ref().map(task),
        last_task: row.last_task.as_ref().map(task),
        diverged: row.diverged,
        allocated_bytes: row.targets().flat_map(|disk| state.chain(disk)).map(|volume| volume.allocated_bytes).sum(),
        damage: health::is_damaged(state, row).then(|| (&health::damage_refusal(state, row)).into()),
        sync_error: replica_error(row).map(Into::into),
        split: locations::split(state, row).as_ref().map(Into::into),
        omissions: coverage::omissions(state, row).into_iter().map(omission).collect(),
        excluded: policy.excluded.iter().filter_map(|own| exclusion(state, own)).collect(),
        held_garbage: replaced.filter(|garbage| garbage.held.is_some()).map(|garbage| garbage.id.to_string()).collect(),
        files: Vec::new(),
        follows_policy: row.follows_policy,
        mirrored_unix_ms: row.mirrored.as_ref().map(|mirrored| mirrored.unix_ms),
        mirrored_point: row.mirrored.as_ref().map(|mirrored| mirrored.point.to_string()).unwrap_or_default(),
    }
}

fn file(disk: &ReplicaDisk, volume: &Volume) -> v1::ReplicaFile {
    let (result, message) = match (&volume.illegal_mark, volume.check.as_ref().map(|check| &check.result)) {
        (Some(mark), _) => ("damaged", mark.reason.to_string()),
        (None, None) => ("unchecked", String::new()),
        (None, Some(CheckResult::Sound | CheckResult::Unnamed)) => ("sound", String::new()),
        (None, Some(CheckResult::Suspect(cause))) => ("suspect", cause.to_string()),
        (None, Some(CheckResult::Damaged(cause) | CheckResult::Absent(cause))) => ("damaged", cause.to_string()),
    };
    v1::ReplicaFile {
        disk: disk.name.to_string(),
        volume_id: volume.id.to_string(),
        point: volume.snapshot.as_ref().map(|snapshot| snapshot.name.to_string()).unwrap_or_default(),
        result: result.to_owned(),
        checked_unix_ms: volume.check.as_ref().map(|check| check.unix_ms),
        message,
    }
}

/// A replica with the parts that are too large for a list.
pub(crate) fn replica_detail(state: &State, row: &Replica) -> v1::Replica {
    let mut shown = replica(state, row);
    for (shown, disk) in shown.disks.iter_mut().zip(&row.disks) {
        let DiskProperties { description, labels, preallocated } = disk.properties.clone();
        shown.description = description;
        shown.labels = labels.into_iter().collect();
        shown.preallocated = preallocated;
    }
    for shown in &mut shown.points {
        let Some(point) = row.points.iter().find(|point| point.name.as_str() == shown.name) else { continue };
        shown.disks = row.sources_of(point).iter().map(ToString::to_string).collect();
        shown.missing = point.missing.iter().map(ToString::to_string).collect();
    }
    for disk in &row.disks {
        let Some(target) = disk.target else { continue };
        // The empty leaf matters only if it is damaged.
        let files = state.chain(target).filter(|volume| volume.snapshot.is_some() || volume.check.is_some());
        shown.files.extend(files.map(|volume| file(disk, volume)));
    }
    shown
}

fn task(task: &ReplicaTask) -> v1::ReplicaTask {
    v1::ReplicaTask {
        id: task.id.to_string(),
        transaction_id: task.step.map(|id| id.to_string()).unwrap_or_default(),
        error: task.error.as_ref().map(Into::into),
        cleanup_error: task.cleanup_error.as_ref().map(Into::into),
    }
}

fn comparison_text(reason: Comparison) -> &'static str {
    match reason {
        Comparison::Requested => "it was requested",
        Comparison::Periodic => "the periodic check was due",
        Comparison::NoAnchor => "the replica keeps no anchor",
        Comparison::AnchorGone => "the anchor was gone",
        Comparison::ClusterRestored => "the cluster was restored from a backup",
        Comparison::ChangedOutside => "a volume may have changed outside sdm",
        Comparison::Repair => "a file of the replica was damaged",
        Comparison::Diverged => "the increments had missed a difference",
    }
}

/// The replicas for the status, those without a point or with the oldest one first.
pub(crate) fn replica_ages(state: &State) -> Vec<v1::ReplicaAge> {
    let kept = state.replicas.values().filter(|row| !row.is_removed && !is_archived(state, row));
    let newest: BTreeSet<_> = kept.map(|row| (newest_ms(state, row), &row.name)).collect();
    let ages = newest.into_iter().take(STATUS_REPLICAS_MAX);
    ages.map(|(ms, name)| v1::ReplicaAge { name: name.to_string(), age_ms: ms.map(|ms| unix_ms().saturating_sub(ms)) })
        .collect()
}
