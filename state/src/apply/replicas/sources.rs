//! Follows the disks that a replica copies: which they are, and whether their anchors can be trusted.

use crate::apply::cluster::later_changes;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::plan::replicas::derived_name;
use crate::plan::replicas::recovered_target;
use crate::replicas::coverage::has_left_vm;
use crate::replicas::coverage::present_source;
use crate::replicas::coverage::subject_disks;
use crate::runs::VmParts;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::holding_replica;
use crate::state::replicas::put_replica;
use crate::state::replicas::replicas_of;
use crate::state::replicas::replicas_of_vm;
use crate::tables::catalog::Volume;
use crate::tables::gc::proof::Proof;
use crate::tables::replicas::CHAIN_MAX;
use crate::tables::replicas::Comparison;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::SourceStatus;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::limits::REPLICA_DISKS_MAX;
use sdm_proto::names::Name;
use sdm_proto::order::DiskProperties;
use sdm_proto::ovirt::Uuid;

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
        shared_anchor: None,
        successor: None,
        is_new_source: false,
        source_domain: None,
        has_left_vm: false,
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
    let mut wanted = subject_disks(state, replica);
    if !replica.vm.is_some_and(|vm| VmParts::of(state, vm).exists()) {
        for item in included {
            if let Exclusion::Disk(id) = item {
                wanted.push(*id);
            }
        }
    }
    wanted.retain(|id| !replica.policy.excludes(*id));
    follow_successors(state, replica, &wanted);
    let vm = replica.vm;
    for disk in replica.current_disks_mut() {
        if included.contains(&Exclusion::Disk(disk.source)) {
            disk.has_left_vm = false;
        }
        disk.has_left_vm = has_left_vm(state, vm, disk);
        disk.source_status = if !wanted.contains(&disk.source) {
            SourceStatus::Dropped
        } else if state.disks.contains(&disk.source) && !disk.has_left_vm {
            SourceStatus::Source
        } else {
            SourceStatus::Missing
        };
    }
    for id in wanted {
        if replica.current_disks().all(|disk| disk.source != id) {
            add_source(state, replica, id);
        }
    }
    for disk in replica.current_disks_mut() {
        if let Some((row, base)) = state.disks.get(&disk.source).zip(own_base(state, disk.source)) {
            let description = row.description.clone();
            let labels = row.labels.clone();
            disk.properties = DiskProperties { description, labels, preallocated: base.preallocated };
            disk.source_domain = state.domain_of_disk(row.id).filter(|_| backs_up_vms(state));
        }
    }
}

/// Gives the replica the disks that it had in the cluster from whose backup this one was restored.
pub(super) fn take_recovered_targets(state: &mut State, replica: &mut Replica) {
    for disk in replica.disks.iter_mut().filter(|disk| disk.target.is_none() && !disk.is_retired()) {
        disk.target = recovered_target(state, &replica.name, &disk.name, replica.domain);
        if let Some(target) = disk.target {
            later_changes::metadata_decided(state, target);
            replica.must_compare = Some(Comparison::ClusterRestored);
        }
    }
}

fn follow_successors(state: &State, replica: &mut Replica, wanted: &[DiskId]) {
    let sources: Vec<DiskId> = replica.current_disks().map(|disk| disk.source).collect();
    for disk in replica.current_disks_mut() {
        let successor = disk.successor.take().filter(|id| wanted.contains(id) && !sources.contains(id));
        // A successor that was deleted is a missing source, whose last point stays.
        let deleted = |source| backs_up_vms(state).then(|| ReplicaDisk { source, ..disk.clone() });
        if let Some(new) = successor.and_then(|id| new_disk(state, id).or_else(|| deleted(id))) {
            continue_with(state, disk, &new);
        }
    }
}

/// Makes a disk continue the points of the one that it replaces. It then needs no full copy.
fn continue_with(state: &State, old: &mut ReplicaDisk, new: &ReplicaDisk) {
    old.former_sources.insert(0, old.source);
    old.former_sources.truncate(CHAIN_MAX as usize);
    old.snapshots.clear();
    old.committed_leaf = None;
    old.shared_anchor = None;
    old.source = new.source;
    old.format = new.format;
    old.source_status = SourceStatus::Source;
    old.has_left_vm = false;
    old.is_new_source = state.meta.feature_level >= LEVEL_11;
}

/// An entry that has only the anchors of a source which stays in use, so that the cleanup deletes them.
fn former_source(state: &State, old: &ReplicaDisk) -> Option<ReplicaDisk> {
    if state.meta.feature_level < LEVEL_11 || old.snapshots.is_empty() {
        return None;
    }
    Some(ReplicaDisk {
        name: format!("disk-{}", old.source).parse().ok()?,
        snapshots: old.snapshots.clone(),
        source_status: SourceStatus::Dropped,
        ..new_disk(state, old.source)?
    })
}

fn add_source(state: &State, replica: &mut Replica, id: DiskId) {
    let Some(new) = new_disk(state, id) else { return };
    let is_replaced = |old: &&mut ReplicaDisk| old.name == new.name && old.source_status != SourceStatus::Source;
    let replaced = replica.current_disks_mut().find(is_replaced);
    if let Some(old) = replaced {
        let former = former_source(state, old);
        continue_with(state, old, &new);
        return replica.disks.extend(former);
    }
    let is_free = |name: &Name| {
        let target = derived_name(&replica.name, name);
        let is_recovered = recovered_target(state, &replica.name, name, replica.domain).is_some();
        replica.disks.iter().all(|disk| disk.name != *name)
            && (is_recovered || target.is_some_and(|name| state.disk_named(&name).is_none()))
    };
    let mut names = vec![new.name.to_string()];
    if state.meta.feature_level >= LEVEL_11 {
        names.extend((2..=REPLICA_DISKS_MAX).map(|number| format!("{}-{number}", new.name)));
    }
    names.push(format!("disk-{id}"));
    let name = names.iter().filter_map(|text| text.parse::<Name>().ok()).find(is_free);
    // A disk that gets no place is reported as left out.
    let has_room = replica.current_disks().count() < REPLICA_DISKS_MAX;
    if has_room && let Some(name) = name {
        replica.disks.push(ReplicaDisk { name, ..new });
    }
}

/// Call before a restore renames these disks. Each replica follows a disk that gets the name of one of its sources.
pub(in crate::apply) fn disks_replaced(state: &mut State, renames: &[(DiskId, Name)]) {
    for (new, name) in renames {
        let Some(old) = state.disk_named(name).map(|disk| disk.id) else { continue };
        let is_affected = |replica: &&Replica| {
            replica.policy.excludes(old) || replica.current_disks().any(|disk| present_source(state, disk) == old)
        };
        for mut replica in state.replicas.values().filter(is_affected).cloned().collect::<Vec<_>>() {
            for excluded in replica.policy.excluded.iter_mut().filter(|excluded| **excluded == Exclusion::Disk(old)) {
                *excluded = Exclusion::Disk(*new);
            }
            for disk in replica.current_disks_mut().filter(|disk| present_source(state, disk) == old) {
                disk.successor = Some(*new);
            }
            put_replica(state, replica);
        }
    }
}

/// Call when a VM gets a definition. If a restore has brought it back, its new disks continue their points.
pub(in crate::apply) fn vm_defined(state: &mut State, vm: Uuid) {
    if !backs_up_vms(state) {
        return;
    }
    // A new VM can get the UUID of a deleted one that had no replica, and must not get its opt-out too.
    if replicas_of_vm(state, vm).next().is_none() && !state.runs.contains(&vm) {
        state.meta.backups.excluded_vms.remove(&vm);
    }
    let disks = VmParts::of(state, vm).written_now_or_later();
    for mut replica in replicas_of_vm(state, vm).cloned().collect::<Vec<_>>() {
        for own in replica.current_disks_mut().filter(|own| !state.disks.contains(&present_source(state, own))) {
            let restored = state.disk_named(&own.name).map(|disk| disk.id).filter(|id| disks.contains(id));
            own.successor = restored.or(own.successor);
        }
        put_replica(state, replica);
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
pub(in crate::apply) fn disk_removed(state: &mut State, id: DiskId, proof: Proof) {
    // The deletion of a replica's own chain changes no anchor.
    if !backs_up_vms(state) || holding_replica(state, id).is_none() {
        require_comparison(state, id);
    }
    let Some(mut replica) = holding_replica(state, id).cloned() else { return };
    retire(state, Retired::PointDisks(&mut replica, &|_, _, disk| disk == id), proof);
    for disk in replica.disks.iter_mut().filter(|disk| disk.target == Some(id)) {
        disk.target = None;
    }
    put_replica(state, replica);
}
