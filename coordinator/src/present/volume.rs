//! Converts volumes and snapshots to API messages, with their paths and the disks that use them.

use super::disk::directory;
use super::domain_label;
use super::hex;
use crate::present::health::volumes;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::has_pending_metadata;
use sdm_state::pending_merges;
use sdm_state::replicas::replica_of_anchor;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;

/// The most users that are listed for a volume. A template may have thousands, and a response has a size limit.
pub(crate) const USERS_SHOWN: usize = 100;

/// The path is in the directory of the disk that created the volume or, if that disk is gone, of its first user.
pub(crate) fn volume(state: &State, volume: &Volume) -> v1::Volume {
    let creator = state.disks.get(&volume.disk).filter(|disk| disk.volumes.contains(&volume.id));
    let user = creator.or_else(|| state.users_of(volume.id).find_map(|id| state.disks.get(&id)));
    volume_at(state, user, volume, &user.map(|disk| directory(state, disk)).unwrap_or_default(), USERS_SHOWN)
}

/// The volume, with the health of the disk's file, and its path in that disk's directory.
pub(super) fn volume_at(
    state: &State,
    disk: Option<&Disk>,
    volume: &Volume,
    directory: &str,
    users_shown: usize,
) -> v1::Volume {
    let users = state.users_of(volume.id);
    let health = disk.map(|disk| volumes::of_volume(state, disk, volume, unix_ms()));
    v1::Volume {
        id: volume.id.to_string(),
        format: volume.format.as_str().to_owned(),
        virtual_size: volume.virtual_size,
        file_size: volume.file_size,
        allocated_bytes: volume.allocated_bytes,
        parent_id: volume.parent.map(|parent| parent.to_string()).unwrap_or_default(),
        legal: volume.legal,
        blake3: hex(volume.blake3),
        digest: hex(volume.digest),
        path: path_in(directory, volume),
        preallocated: volume.preallocated,
        role: role(state, volume).to_owned(),
        snapshot: volume.snapshot.as_ref().map(|snapshot| snapshot.name.to_string()).unwrap_or_default(),
        made_by: Some(reference(state, volume.disk)),
        users: users.take(users_shown).map(|id| reference(state, id)).collect(),
        users_count: state.users_count(volume.id),
        pending_merge: pending_merges::status_text(state, volume).unwrap_or_default(),
        illegal_because: state.why_illegal(volume).unwrap_or_default(),
        health: Some(super::health(health.unwrap_or_default())),
    }
}

/// Empty without a directory, as in a block domain.
fn path_in(directory: &str, volume: &Volume) -> String {
    if directory.is_empty() { String::new() } else { format!("{directory}/{}", volume.id) }
}

/// The placements that contain the volume.
pub(crate) fn places(state: &State, volume: &Volume) -> Vec<v1::VolumePlace> {
    let users = state.users_of(volume.id).filter_map(|id| state.disks.get(&id));
    let place = |disk: &Disk| {
        let domain = state.domain_of(disk).map(|domain| domain.id);
        v1::VolumePlace {
            disk: Some(reference(state, disk.id)),
            domain_id: domain.map(|id| id.to_string()).unwrap_or_default(),
            domain: domain.map(|id| domain_label(state, id)).unwrap_or_default(),
            placement_id: disk.placement.to_string(),
            path: path_in(&directory(state, disk), volume),
            projection_pending: has_pending_metadata(state, disk.placement),
        }
    };
    users.take(USERS_SHOWN).map(place).collect()
}

/// A disk's own snapshots, oldest first.
pub(crate) fn snapshots(state: &State, disk: &Disk, users_shown: usize) -> Vec<v1::Snapshot> {
    let chain = disk.volumes.iter().filter_map(|id| state.volumes.get(id));
    chain
        .filter(|volume| volume.disk == disk.id)
        .filter_map(|volume| snapshot_with(state, disk, volume, users_shown))
        .collect()
}

/// Returns `None` if the volume is not a snapshot in this disk's chain.
pub(crate) fn snapshot(state: &State, disk: &Disk, volume: &Volume) -> Option<v1::Snapshot> {
    snapshot_with(state, disk, volume, USERS_SHOWN)
}

fn snapshot_with(state: &State, disk: &Disk, volume: &Volume, users_shown: usize) -> Option<v1::Snapshot> {
    let snapshot = volume.snapshot.as_ref()?;
    let place = disk.volumes.iter().position(|id| *id == volume.id)?;
    let sharers = state.users_of(volume.id).filter(|id| *id != disk.id);
    Some(v1::Snapshot {
        id: volume.snapshot_id()?.to_string(),
        volume_id: volume.id.to_string(),
        name: snapshot.name.to_string(),
        description: snapshot.description.clone(),
        disk_id: disk.id.to_string(),
        disk: disk.name.to_string(),
        created_ms: snapshot.created_ms,
        frozen: snapshot.frozen,
        anchor_of: replica_of_anchor(state, disk.id, volume).map(|row| row.name.to_string()).unwrap_or_default(),
        created_by: snapshot.txn.to_string(),
        created_unix_ms: super::created_unix_ms(state, snapshot.created_unix_ms, snapshot.txn),
        format: volume.format.as_str().to_owned(),
        virtual_size: volume.virtual_size,
        allocated_bytes: volume.allocated_bytes,
        legal: volume.legal,
        layers: u32::try_from(place + 1).unwrap_or(u32::MAX),
        shared_by: sharers.take(users_shown).map(|id| reference(state, id)).collect(),
        shared_by_count: other_users_count(state, volume.id, disk.id),
        path: path_in(&directory(state, disk), volume),
        health: Some(super::health(volumes::of_snapshot(state, disk, place + 1, unix_ms()))),
    })
}

/// The disks that use the volume, apart from one. That one is no user if it is in the trash.
pub(super) fn other_users_count(state: &State, volume: VolumeId, disk: DiskId) -> u64 {
    let is_user = state.disks.get(&disk).is_some_and(|row| row.volumes.contains(&volume));
    let count = state.users_count(volume);
    if is_user { count.saturating_sub(1) } else { count }
}

/// The name is empty if the disk no longer exists.
pub(super) fn reference(state: &State, id: DiskId) -> v1::DiskReference {
    let name = state.disks.get(&id).map(|disk| disk.name.to_string()).unwrap_or_default();
    v1::DiskReference { id: id.to_string(), name }
}

/// The volume's role, as its `.meta` file reports it to oVirt.
fn role(state: &State, volume: &Volume) -> &'static str {
    let users = || state.users_of(volume.id).filter_map(|id| state.disks.get(&id));
    let Some(first) = users().next() else { return "internal" };
    let is_leaf = first.volumes.last() == Some(&volume.id);
    let domain = state.domain_of(first).map(|domain| domain.id);
    let has_sharer = domain.is_some_and(|id| !state.shared_in(id, first.id, std::iter::once(volume.id)).is_empty());
    // The search for a template comes last, because it may read thousands of clones.
    if (has_sharer && !is_leaf) || users().any(|disk| disk.template) {
        "shared"
    } else if is_leaf {
        "leaf"
    } else {
        "internal"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn volume_shows_users_and_placements() {
        let sample = Sample::with_disk();
        let disk = sample.disk("web-01");
        let row = sample.state.volumes.get(&disk.volumes[0]).unwrap();
        let shown = volume(&sample.state, row);
        assert_eq!((shown.users_count, shown.users[0].name.as_str()), (1, "web-01"));
        assert_eq!(shown.made_by.unwrap().name, "web-01");
        let places = places(&sample.state, row);
        assert_eq!((places.len(), places[0].domain.as_str()), (1, "nfs1"));
        assert_eq!(places[0].path, shown.path);
        assert!(snapshot(&sample.state, disk, row).is_none());
    }

    #[test]
    fn a_volume_of_a_block_domain_has_no_path() {
        let mut sample = Sample::with_block_domain();
        sample.make_disk_in("db-01", "san1");
        let row = sample.state.volumes.get(&sample.disk("db-01").volumes[0]).unwrap();
        assert_eq!([&volume(&sample.state, row).path, &places(&sample.state, row)[0].path], ["", ""]);
    }
}
