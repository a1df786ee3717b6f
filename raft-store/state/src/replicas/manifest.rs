//! Derives the manifest of a replica's disk, and the VM of a point.

use crate::plan::chain_plan::ChainPlan;
use crate::plan::increments::current_copy;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Snapshot;
use crate::tables::replicas::Point;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::order::MANIFEST_VERSION;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestPoint;
use sdm_proto::order::ManifestVm;
use sdm_vm_xml as xml;

/// The names of the sources that a point has. The point that a sync is adding has no targets yet.
fn source_names(replica: &Replica, point: &Name) -> Vec<Name> {
    match replica.point(point) {
        Some(point) => replica.sources_of(point),
        None => replica.sources().map(|disk| disk.name.clone()).collect(),
    }
}

/// The manifest of the placement that the transaction builds, if that is for a replica.
pub(crate) fn manifest(state: &State, txn: &Txn, chain_plan: &ChainPlan) -> Option<Manifest> {
    let replica = if let Spec::AddPoint { replica, .. } = &txn.spec {
        state.replicas.get(replica)
    } else {
        holding_replica(state, chain_plan.disk)
    }?;
    let source = current_copy(txn).map(|copy| copy.source);
    let disk = replica.disks.iter().find(|disk| disk.target == Some(chain_plan.disk) || Some(disk.source) == source)?;
    let pending = replica.pending_point();
    let point_named = |name: &Name| replica.point(name).or(pending.filter(|point| point.name == *name));
    let volumes = || chain_plan.layers.iter().map(|layer| &layer.volume);
    let last = &volumes().rev().find_map(|row| row.snapshot.as_ref())?.name;
    let disks = source_names(replica, last);
    let mut points = Vec::new();
    for row in volumes() {
        let Some(Snapshot { name, created_unix_ms, .. }) = row.snapshot.clone() else { continue };
        let own = source_names(replica, &name);
        points.push(ManifestPoint {
            missing: point_named(&name).map(|point| point.missing.clone()).unwrap_or_default(),
            disks: if own == disks { Vec::new() } else { own },
            name,
            created_unix_ms,
            file: row.id.uuid(),
        });
    }
    Some(Manifest {
        version: MANIFEST_VERSION,
        replica: replica.name.clone(),
        replica_id: replica.created_by,
        disks,
        disk: disk.name.clone(),
        format: disk.format.as_str().to_owned(),
        points,
        files: Vec::new(),
        vm: point_named(last).and_then(|point| vm_at(state, replica, point)),
        properties: disk.properties.clone(),
        has_stable_names: state.meta.feature_level >= LEVEL_10,
    })
}

/// The replica's VM as it was at a point. Disks have the names of the replica's sources, or else their ids.
#[must_use]
pub fn vm_at(state: &State, replica: &Replica, point: &Point) -> Option<ManifestVm> {
    let version = state.vm_versions.get(&(replica.created_by.uuid(), point.sync))?;
    let in_point = source_names(replica, &point.name);
    let name = |id: DiskId| {
        let is_own = |disk: &&ReplicaDisk| disk.source == id || disk.former_sources.contains(&id);
        let disk = replica.disks.iter().filter(is_own).find(|disk| in_point.contains(&disk.name));
        disk.map_or_else(|| id.to_string(), |disk| disk.name.to_string())
    };
    Some(ManifestVm { xml: xml::render(&version.definition, name), firmware: version.firmware.clone() })
}
