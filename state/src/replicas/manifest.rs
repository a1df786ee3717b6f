//! Derives the manifest of a replica's disk, and the VM of a point.

use crate::plan::chain_plan::ChainPlan;
use crate::plan::increments::current_copy;
use crate::plan::replicas::health;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::locks::Resource;
use crate::tables::replicas::Point;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::order::FileHash;
use sdm_proto::order::MANIFEST_VERSION;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestFile;
use sdm_proto::order::ManifestPoint;
use sdm_proto::order::ManifestVm;
use sdm_proto::order::ReplicaRecords;
use sdm_proto::order::vm_file_name;
use sdm_vm_xml as xml;

/// Keeps an order far below the limit of a message.
const VM_FILES_BYTES_MAX: usize = 4 << 20;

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
    let stored = replica.disks.iter().find(|disk| disk.target == Some(chain_plan.disk));
    let disk = stored.or_else(|| replica.current_disks().find(|disk| Some(disk.source) == source))?;
    let layers: Vec<&Volume> = chain_plan.layers.iter().map(|layer| &layer.volume).collect();
    manifest_of(state, replica, disk, &layers)
}

/// What a repair of a replica's disk may create again.
pub(crate) fn records(state: &State, placement: &Placement) -> Option<Box<ReplicaRecords>> {
    let is_repaired = !state.locks_at(&Resource::Name(format!("repair/{}", placement.disk))).is_empty();
    let replica = holding_replica(state, placement.disk).filter(|_| is_repaired && backs_up_vms(state))?;
    let disk = replica.disks.iter().find(|disk| disk.target == Some(placement.disk))?;
    let layers: Vec<&Volume> = state.chain(placement.disk).collect();
    let file = |row: &&Volume| ManifestFile {
        file: row.id.uuid(),
        digest: row.digest.map(FileHash),
        bytes: Some(row.file_size),
        name: None,
    };
    let manifest = Manifest { files: layers.iter().map(file).collect(), ..manifest_of(state, replica, disk, &layers)? };
    let is_sound = !layers.iter().any(|row| health::is_unsound(row));
    Some(Box::new(ReplicaRecords { transaction: placement.txn.to_string(), manifest, is_sound }))
}

fn manifest_of(state: &State, replica: &Replica, disk: &ReplicaDisk, layers: &[&Volume]) -> Option<Manifest> {
    let pending = replica.pending_point();
    let point_named = |name: &Name| replica.point(name).or(pending.filter(|point| point.name == *name));
    // The other disks may no longer have an unlisted point, so it would look incomplete.
    let is_level_11 = state.meta.feature_level >= LEVEL_11;
    let volumes = || layers.iter().filter(|row| !is_level_11 || !health::is_unlisted(replica, row));
    let last = &volumes().rev().find_map(|row| row.snapshot.as_ref())?.name;
    let disks = source_names(replica, last);
    let mut points = Vec::new();
    let mut vm_texts = Vec::new();
    for row in volumes() {
        let Some(Snapshot { name, created_unix_ms, .. }) = row.snapshot.clone() else { continue };
        // Each disk has its own name for a recovered layer.
        let is_recovered = is_level_11 && health::is_recovered(replica, row);
        let own = if is_recovered { vec![disk.name.clone()] } else { source_names(replica, &name) };
        let vm = point_named(&name).and_then(|point| vm_text(state, replica, point));
        points.push(ManifestPoint {
            missing: point_named(&name).map(|point| point.missing.clone()).unwrap_or_default(),
            sequence: point_named(&name).and_then(|point| point.sequence),
            vm_file: vm.as_ref().map(|text| vm_file_name(text.as_bytes())),
            disks: if own == disks { Vec::new() } else { own },
            name,
            created_unix_ms,
            file: row.id.uuid(),
        });
        vm_texts.extend(vm);
    }
    // A snapshot that a recovery has named is no point, but an older manifest can have its VM.
    let has_vm_files = is_level_11 && points.iter().all(|point| point_named(&point.name).is_some());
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
        has_vm_files,
        disk_id: is_level_11.then_some(disk.source),
        vm_files: vm_files(vm_texts),
    })
}

/// The text of the file that has the point's VM.
fn vm_text(state: &State, replica: &Replica, point: &Point) -> Option<String> {
    if state.meta.feature_level < LEVEL_11 {
        return None;
    }
    serde_json::to_string_pretty(&vm_at(state, replica, point)?).ok()
}

/// Each of these texts once. They are sorted oldest first, and earlier syncs have written those that do not fit.
fn vm_files(texts: Vec<String>) -> Vec<String> {
    let mut files = Vec::new();
    let mut bytes = 0;
    for text in texts.into_iter().rev() {
        if bytes < VM_FILES_BYTES_MAX && !files.contains(&text) {
            bytes += text.len();
            files.push(text);
        }
    }
    files
}

/// The VM files of the points that this disk of a replica holds.
pub(crate) fn vm_files_of(state: &State, disk: DiskId) -> Vec<String> {
    let Some(replica) = holding_replica(state, disk) else { return Vec::new() };
    let points = replica.points.iter().filter(|point| replica.targets_of(point).contains(&disk));
    vm_files(points.filter_map(|point| vm_text(state, replica, point)).collect())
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
