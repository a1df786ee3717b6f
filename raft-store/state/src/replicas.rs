//! Derives the next transaction of a replica's task (docs/adr/0034).
//!
//! ```text
//! sync     snapshot the sources ─▶ add the point ─▶ delete old anchors ─▶ merge expired points
//!                 └── failure ──────────┴─────────────▲
//! removal  delete the replica's disks, unless it was promoted ─▶ delete the anchors
//! ```

use sdm_proto::failpoint;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::MANIFEST_VERSION;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestPoint;
use sdm_proto::order::ManifestVm;
use sdm_proto::vm::xml;

use crate::plan::blueprint::Blueprint;
use crate::plan::increments::base_of;
use crate::plan::increments::current_copy;
use crate::plan::increments::layers_up_to;
use crate::plan::replicas::derived_name;
use crate::runs::run_of_disk;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Method;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::Task;
use crate::tables::retention::DAY_S;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;

pub use crate::plan::replicas::is_due;
pub use crate::plan::replicas::known_replica;
pub use crate::state::replicas::replicas_of;

/// A sync compares after this many increments or this much time, because nothing else would notice a missed change.
const INCREMENTS_MAX: u32 = 29;
const COMPARISON_INTERVAL_MS: u64 = 30 * DAY_S * 1000;

/// The transaction that the task begins when it has none. `None` if the task is done.
#[must_use]
pub fn next_step(state: &State, replica: &Replica) -> Option<Spec> {
    let task = replica.task.as_ref()?;
    match &task.point {
        Some(point) => snapshot_step(state, replica, point, task.repairs).or_else(|| copy_step(state, replica, point)),
        None => cleanup_step(state, replica, task),
    }
}

/// Freezes the next disks that have the same writer.
fn snapshot_step(state: &State, replica: &Replica, point: &Point, repairs: bool) -> Option<Spec> {
    let writer = |disk: &DiskId| run_of_disk(state, *disk).map(|run| run.id);
    let mut disks: Vec<DiskId> =
        replica.disks.iter().filter(|disk| disk.pending.is_none()).map(|disk| disk.source).collect();
    let first = writer(disks.first()?);
    disks.retain(|disk| writer(disk) == first);
    if repairs && first.is_none() {
        disks.truncate(1);
    }
    let name = derived_name(&replica.name, &point.name)?;
    let description =
        format!("The anchor of replica {}. Without it, the next sync reads the whole disk.", replica.name);
    Some(match disks[..] {
        [disk] => Spec::CreateSnapshot { disk, name, description },
        _ => Spec::SnapshotDisks { disks, name, description, vm: None },
    })
}

/// The source's snapshot whose data the newest point has, if the source still has it.
fn anchor(state: &State, disk: &ReplicaDisk) -> Option<VolumeId> {
    let newest = base_of(state, state.disks.get(&disk.target?)?)?.snapshot.as_ref()?;
    if failpoint::skips("plant.base-by-name") {
        let is_named =
            |row: &&Volume| row.snapshot.as_ref().is_some_and(|own| own.name.as_str().ends_with(newest.name.as_str()));
        return state.chain(disk.source).find(is_named)?.snapshot_id();
    }
    let origin = newest.origin?;
    layers_up_to(state, disk.source, origin).map(|_| origin)
}

fn copy_step(state: &State, replica: &Replica, point: &Point) -> Option<Spec> {
    let doubt = replica.doubt.or((replica.epoch != state.meta.epoch).then_some(Comparison::ClusterRestored));
    let copy = |disk: &ReplicaDisk| {
        let (since, name) = (anchor(state, disk).filter(|_| doubt.is_none()), derived_name(&replica.name, &disk.name)?);
        Some(PointCopy { source: disk.source, snapshot: disk.pending?, since, target: disk.target, name })
    };
    let copies = replica.disks.iter().map(copy).collect::<Option<Vec<_>>>()?;
    let is_periodic = replica.increments >= INCREMENTS_MAX
        || state.meta.clock_ms.saturating_sub(replica.compared_ms) >= COMPARISON_INTERVAL_MS;
    let missing = if replica.policy.anchor { Comparison::AnchorGone } else { Comparison::NoAnchor };
    let method = match doubt.or(copies.iter().any(|copy| copy.since.is_none()).then_some(missing)) {
        _ if copies.iter().all(|copy| copy.target.is_none()) => Method::Full,
        Some(reason) => Method::Comparison(reason),
        None if is_periodic && point.method == Method::Increment => Method::Comparison(Comparison::Periodic),
        None => point.method,
    };
    Some(Spec::AddPoint {
        replica: replica.name.clone(),
        domain: replica.domain,
        point: Point { method, ..point.clone() },
        copies,
    })
}

/// The position of a snapshot that the replica has created, or of the layer that its aborted deletion has left.
pub(crate) fn own_layer(state: &State, disk: DiskId, id: VolumeId) -> Option<usize> {
    let frozen = state.disks.get(&disk)?.volumes.len().saturating_sub(1);
    let is_remnant = |row: &Volume| row.id == id && row.overwritten && row.snapshot.is_none();
    state.chain(disk).take(frozen).position(|row| row.snapshot_id() == Some(id) || is_remnant(row))
}

fn cleanup_step(state: &State, replica: &Replica, task: &Task) -> Option<Spec> {
    let is_open = |disk: &DiskId| !task.skipped.contains(disk);
    let mut targets = replica.disks.iter().filter_map(|disk| disk.target).filter(is_open);
    if replica.is_removed
        && let Some(disk) = targets.next()
    {
        return Some(Spec::DeleteDisk { disk });
    }
    let keeps_anchor = replica.policy.anchor && !replica.is_removed;
    for disk in replica.disks.iter().filter(|disk| is_open(&disk.source)) {
        let anchor = anchor(state, disk).filter(|_| keeps_anchor);
        // Without a VM, deleting the lowest snapshot would rewrite the whole disk. That waits until the VM runs.
        let lowest = usize::from(keeps_anchor && run_of_disk(state, disk.source).is_none());
        let is_old =
            |id: &&VolumeId| Some(**id) != anchor && own_layer(state, disk.source, **id).is_some_and(|at| at >= lowest);
        if let Some(volume) = disk.snapshots.iter().rfind(is_old) {
            return Some(Spec::DeleteSnapshot { disk: disk.source, volume: *volume, in_place: false });
        }
    }
    // The retention has only removed the names of expired points.
    let has_expired = |disk: &DiskId| state.chain(*disk).filter(|row| row.snapshot.is_none()).nth(1).is_some();
    targets.find(has_expired).map(|disk| Spec::FlattenDisk { disk })
}

/// The manifest of the placement that the transaction builds, if that is for a replica.
pub(crate) fn manifest(state: &State, txn: &Txn, blueprint: &Blueprint) -> Option<Manifest> {
    let replica = if let Spec::AddPoint { replica, .. } = &txn.spec {
        state.replicas.get(replica)
    } else {
        holding_replica(state, blueprint.disk)
    }?;
    let source = current_copy(txn).map(|copy| copy.source);
    let disk = replica.disks.iter().find(|disk| disk.target == Some(blueprint.disk) || Some(disk.source) == source)?;
    let points = blueprint.layers.iter().filter_map(|layer| {
        let Snapshot { name, created_unix_ms, .. } = layer.volume.snapshot.clone()?;
        Some(ManifestPoint { name, created_unix_ms, file: layer.volume.id.uuid() })
    });
    Some(Manifest {
        version: MANIFEST_VERSION,
        replica: replica.name.clone(),
        replica_id: replica.created_by,
        disks: replica.disks.iter().map(|disk| disk.name.clone()).collect(),
        disk: disk.name.clone(),
        format: disk.format.as_str().to_owned(),
        points: points.collect(),
        files: Vec::new(),
        vm: replica
            .task
            .as_ref()
            .and_then(|task| task.point.as_ref())
            .or(replica.points.last())
            .and_then(|point| vm_at(state, replica, point)),
    })
}

/// The replica's VM as it was at a point. Disks have the names of the replica's sources, or else their ids.
#[must_use]
pub fn vm_at(state: &State, replica: &Replica, point: &Point) -> Option<ManifestVm> {
    let version = state.vm_versions.get(&(replica.created_by.uuid(), point.sync))?;
    let name = |id| {
        replica.disks.iter().find(|disk| disk.source == id).map_or_else(|| id.to_string(), |disk| disk.name.to_string())
    };
    Some(ManifestVm { xml: xml::render(&version.definition, name), firmware: version.firmware.clone() })
}
