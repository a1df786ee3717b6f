//! Converts a disk to its API message, with its volume chain and the disks that share those volumes.

use super::domain_label;
use super::volume::other_users_count;
use super::volume::reference;
use super::volume::snapshots;
use super::volume::volume_at;
use crate::present::health::volumes::of_disk;
use crate::present::volume::USERS_SHOWN;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::has_pending_metadata;
use sdm_state::holding_replica;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;

/// The volumes are listed base first.
pub(crate) fn disk(state: &State, disk: &Disk) -> v1::Disk {
    disk_with(state, disk, USERS_SHOWN)
}

/// Each list of the disks that share a volume has at most `users_shown` entries.
pub(crate) fn disk_with(state: &State, disk: &Disk, users_shown: usize) -> v1::Disk {
    let domain = state.domain_of(disk).map(|domain| domain.id);
    let path = directory(state, disk);
    let chain: Vec<&Volume> = disk.volumes.iter().filter_map(|id| state.volumes.get(id)).collect();
    let leaf = chain.last();
    // A volume has one parent, so each disk that uses any volume of the chain also uses its base.
    let base = disk.volumes.first();
    let sharers = base.into_iter().flat_map(|base| state.users_of(*base)).filter(|id| *id != disk.id);
    v1::Disk {
        id: disk.id.to_string(),
        name: disk.name.to_string(),
        domain_id: domain.map(|id| id.to_string()).unwrap_or_default(),
        domain: domain.map(|id| domain_label(state, id)).unwrap_or_default(),
        placement_id: disk.placement.to_string(),
        replica: holding_replica(state, disk.id).map(|replica| replica.name.to_string()).unwrap_or_default(),
        format: leaf.map(|leaf| leaf.format.as_str().to_owned()).unwrap_or_default(),
        virtual_size: leaf.map_or(0, |leaf| leaf.virtual_size),
        volumes: chain.iter().map(|row| volume_at(state, Some(disk), row, &path, users_shown)).collect(),
        created_by: disk.created_by.to_string(),
        path,
        description: disk.description.clone(),
        labels: disk.labels.clone().into_iter().collect(),
        ovirt_type: disk.ovirt.as_ref().map(|ovirt| ovirt.disk_type.code().to_owned()).unwrap_or_default(),
        ovirt_alias: disk.ovirt.as_ref().and_then(|ovirt| ovirt.alias.clone()).unwrap_or_default(),
        template: disk.template,
        foreign_chain: disk.foreign_chain.as_deref().map(|chain| v1::ForeignChain {
            vm: chain.vm_name.clone(),
            worker: state.worker_label(chain.worker),
            volumes: chain.volumes.iter().map(ToString::to_string).collect(),
            overlays: chain.overlays.clone(),
            at_end: chain.at_end,
        }),
        created_ms: disk.created_ms,
        created_unix_ms: super::created_unix_ms(state, disk.created_unix_ms, disk.created_by),
        snapshots: snapshots(state, disk, users_shown),
        shares_with: sharers.take(users_shown).map(|id| reference(state, id)).collect(),
        shares_with_count: base.map_or(0, |base| other_users_count(state, *base, disk.id)),
        projection_pending: has_pending_metadata(state, disk.placement),
        health: Some(super::health(of_disk(state, disk, unix_ms()))),
        attachments: state.attachments_of(disk.id).map(|row| super::attachment(state, row)).collect(),
    }
}

/// The directory that holds the disk's files. Empty in a block domain.
pub(super) fn directory(state: &State, disk: &Disk) -> String {
    state
        .domain_of(disk)
        .and_then(|domain| domain.location.placement_path(domain.id, disk.placement))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn disk_shows_file_paths() {
        let sample = Sample::with_disk();
        let row = sample.disk("web-01");
        let shown = disk(&sample.state, row);
        assert_eq!((shown.domain.as_str(), shown.format.as_str(), shown.virtual_size), ("nfs1", "raw", 1 << 20));
        assert_eq!(shown.path, format!("/srv/nfs1/{}/images/{}", shown.domain_id, shown.placement_id));
        let [volume] = shown.volumes.as_slice() else { panic!("one volume, not {:?}", shown.volumes) };
        assert_eq!(volume.path, format!("{}/{}", shown.path, volume.id));
        assert_eq!((volume.blake3.as_str(), volume.role.as_str()), ("07".repeat(32).as_str(), "leaf"));
        assert_eq!((shown.shares_with_count, shown.snapshots.len()), (0, 0));
    }
}
