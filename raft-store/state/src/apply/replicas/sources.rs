//! Follows the disks that a replica copies: which they are, and whether their anchors can be trusted.

use crate::plan::replicas::derived_name;
use crate::replicas::coverage::vm_disks;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::replicas::put_replica;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CHAIN_MAX;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::SourceStatus;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::limits::REPLICA_DISKS_MAX;
use sdm_proto::names::Name;
use sdm_proto::order::DiskProperties;

/// The first volume that the disk has made itself. It has the format and the allocation of the disk without snapshots.
pub(super) fn own_base(state: &State, disk: DiskId) -> Option<&Volume> {
    state.chain(disk).find(|row| row.disk == disk)
}

pub(super) fn new_disk(state: &State, source: DiskId) -> Option<ReplicaDisk> {
    Some(ReplicaDisk {
        source,
        name: state.disks.get(&source)?.name.clone(),
        format: own_base(state, source)?.format,
        target: None,
        snapshots: Vec::new(),
        pending: None,
        source_status: SourceStatus::Source,
        former_sources: Vec::new(),
        properties: DiskProperties::default(),
        replaced: Vec::new(),
        committed_leaf: None,
    })
}

/// Records the disks of the points from before level 10, which have all disks of the replica.
pub(super) fn record_point_disks(replica: &mut Replica) {
    let targets: Vec<DiskId> = replica.targets().collect();
    for point in replica.points.iter_mut().filter(|point| point.disks.is_empty()) {
        point.disks.clone_from(&targets);
    }
}

/// Decides which disks the syncs copy from now on. The replica must have no running sync.
pub(super) fn resolve(state: &State, replica: &mut Replica, included: &[Exclusion]) {
    if state.meta.feature_level < LEVEL_10 {
        return;
    }
    record_point_disks(replica);
    let mut wanted = replica.vm.and_then(|vm| vm_disks(state, vm)).unwrap_or_else(|| {
        let mut kept: Vec<DiskId> = Vec::new();
        for disk in replica.disks.iter().filter(|disk| disk.source_status != SourceStatus::Dropped) {
            kept.push(disk.source);
        }
        for item in included {
            if let Exclusion::Disk(id) = item {
                kept.push(*id);
            }
        }
        kept
    });
    wanted.retain(|id| !replica.policy.excludes(*id));
    for disk in &mut replica.disks {
        disk.source_status = if !wanted.contains(&disk.source) {
            SourceStatus::Dropped
        } else if state.disks.contains(&disk.source) {
            SourceStatus::Source
        } else {
            SourceStatus::Missing
        };
    }
    for id in wanted {
        if replica.disks.iter().all(|disk| disk.source != id) {
            add_source(state, replica, id);
        }
    }
    for disk in &mut replica.disks {
        if let Some((row, base)) = state.disks.get(&disk.source).zip(own_base(state, disk.source)) {
            let description = row.description.clone();
            let labels = row.labels.clone();
            disk.properties = DiskProperties { description, labels, preallocated: base.preallocated };
        }
    }
}

fn add_source(state: &State, replica: &mut Replica, id: DiskId) {
    let Some(new) = new_disk(state, id) else { return };
    // A disk that replaces one of its name, as after a restore, continues that disk's points. It needs no full copy.
    let is_replaced = |old: &&mut ReplicaDisk| old.name == new.name && old.source_status != SourceStatus::Source;
    if let Some(old) = replica.disks.iter_mut().find(is_replaced) {
        old.former_sources.insert(0, old.source);
        old.former_sources.truncate(CHAIN_MAX as usize);
        old.snapshots.clear();
        old.committed_leaf = None;
        old.source = id;
        old.format = new.format;
        old.source_status = SourceStatus::Source;
        return;
    }
    let is_free = |name: &Name| {
        let target = derived_name(&replica.name, name);
        replica.disks.iter().all(|disk| disk.name != *name)
            && target.is_some_and(|name| state.disk_named(&name).is_none())
    };
    let names = [new.name.to_string(), format!("disk-{id}")];
    let name = names.iter().filter_map(|text| text.parse::<Name>().ok()).find(is_free);
    // A disk that gets no place is reported as left out.
    let has_room = replica.disks.len() < REPLICA_DISKS_MAX;
    if has_room && let Some(name) = name {
        replica.disks.push(ReplicaDisk { name, ..new });
    }
}

/// Makes the next sync compare, because the data of this disk's snapshots may have changed outside sdm.
pub(in crate::apply) fn require_comparison(state: &mut State, disk: DiskId) {
    for replica in replicas_of(state, disk).cloned().collect::<Vec<_>>() {
        put_replica(
            state,
            Replica { must_compare: replica.must_compare.or(Some(Comparison::ChangedOutside)), ..replica },
        );
    }
}

/// Like [`require_comparison`], for every disk that uses the volume.
pub(in crate::apply) fn require_comparison_of_users(state: &mut State, volume: VolumeId) {
    if state.replicas.is_empty() {
        return;
    }
    for disk in state.users_of(volume).collect::<Vec<_>>() {
        require_comparison(state, disk);
    }
}

/// Call when a disk leaves the catalog. A source can return, from the trash or with its domain.
pub(in crate::apply) fn disk_removed(state: &mut State, id: DiskId) {
    require_comparison(state, id);
    let Some(mut replica) = holding_replica(state, id).cloned() else { return };
    replica.points.retain(|point| !point.disks.is_empty() && !point.disks.contains(&id));
    for disk in replica.disks.iter_mut().filter(|disk| disk.target == Some(id)) {
        disk.target = None;
    }
    put_replica(state, replica);
}
