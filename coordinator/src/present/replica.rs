//! Converts a replica to its API message. Its ages and its schedule use this member's wall clock.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::replicas::Comparison;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::Point;
use sdm_state::tables::replicas::Policy;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::replicas::ReplicaDisk;
use sdm_state::tables::replicas::Task;
use sdm_state::tables::throttle::Rate;

/// A short interval alone must not make a replica overdue.
const OVERDUE_MIN_MS: u64 = 60_000;
const STATUS_REPLICAS_MAX: usize = 100;

/// The present time in the policy's time zone, in seconds since 1970. A member without that zone uses UTC.
pub(crate) fn local_seconds(policy: &Policy) -> u64 {
    let now_s = unix_ms() / 1000;
    let now = i64::try_from(now_s).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    let zone = Some(policy.time_zone.as_str()).filter(|zone| *zone != "UTC").and_then(|zone| TimeZone::get(zone).ok());
    now_s.saturating_add_signed(zone.zip(now).map_or(0, |(zone, now)| zone.to_offset(now).seconds().into()))
}

/// Whether a scheduled replica has had no new point for two intervals.
pub(crate) fn is_overdue(row: &Replica) -> bool {
    let age_ms = unix_ms().saturating_sub(row.points.last().map_or(row.created_unix_ms, |point| point.unix_ms));
    row.policy.every_s > 0 && !row.is_removed && age_ms > (row.policy.every_s * 2_000).max(OVERDUE_MIN_MS)
}

pub(crate) fn replica(state: &State, row: &Replica) -> v1::Replica {
    let targets = || row.disks.iter().filter_map(|disk| state.disks.get(&disk.target?));
    let disk = |disk: &ReplicaDisk| {
        let target = disk.target.and_then(|id| state.disks.get(&id));
        let (name, id) = target.map(|target| (target.name.to_string(), target.id.to_string())).unwrap_or_default();
        v1::ReplicaDisk {
            source: disk.name.to_string(),
            source_id: disk.source.to_string(),
            disk: name,
            disk_id: id,
            format: disk.format.as_str().to_owned(),
        }
    };
    // The recovery of a cluster can lose the names of snapshots.
    let point = |point: &Point| {
        let layers = targets().map(|disk| state.snapshot_named(disk, &point.name)).collect::<Option<Vec<_>>>()?;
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
        })
    };
    let word = match &row.task {
        Some(_) if row.is_removed => "removing",
        Some(_) => "syncing",
        None if row.last_task.as_ref().is_some_and(|task| task.error.is_some()) => "failed",
        None if is_overdue(row) => "overdue",
        None if row.points.is_empty() => "empty",
        None => "ok",
    };
    let policy = &row.policy;
    let next_s = policy.next_after(row.scheduled_until_s).filter(|_| !row.is_removed);
    v1::Replica {
        name: row.name.to_string(),
        domain: super::domain_label(state, row.domain),
        state: word.to_owned(),
        disks: row.disks.iter().map(disk).collect(),
        settings: Some(v1::ReplicaSettings {
            every_seconds: Some(policy.every_s),
            at_seconds: Some(policy.at_s),
            time_zone: Some(policy.time_zone.clone()),
            keep: Some(policy.keep.to_string()),
            limit_bytes_per_second: Some(Rate::to_wire(policy.limit)),
            anchor: Some(policy.anchor),
        }),
        points: row.points.iter().filter_map(point).collect(),
        age_ms: row.points.last().map(|point| unix_ms().saturating_sub(point.unix_ms)),
        next_sync_in_ms: next_s.map(|next_s| next_s.saturating_sub(local_seconds(policy)) * 1000),
        task: row.task.as_ref().map(task),
        last_task: row.last_task.as_ref().map(task),
        diverged: row.diverged,
        allocated_bytes: targets().flat_map(|disk| state.chain(disk.id)).map(|volume| volume.allocated_bytes).sum(),
    }
}

fn task(task: &Task) -> v1::ReplicaTask {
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
        Comparison::Diverged => "the increments had missed a difference",
    }
}

/// The replicas for the status, those without a point or with the oldest one first.
pub(crate) fn replica_ages(state: &State) -> Vec<v1::ReplicaAge> {
    let kept = state.replicas.values().filter(|row| !row.is_removed);
    let newest: BTreeSet<_> = kept.map(|row| (row.points.last().map(|point| point.unix_ms), &row.name)).collect();
    let ages = newest.into_iter().take(STATUS_REPLICAS_MAX);
    ages.map(|(ms, name)| v1::ReplicaAge { name: name.to_string(), age_ms: ms.map(|ms| unix_ms().saturating_sub(ms)) })
        .collect()
}
