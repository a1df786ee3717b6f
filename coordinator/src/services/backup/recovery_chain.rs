//! Builds the catalog rows of a disk from one of its placements on the storage.

use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::order::LayerName;
use sdm_proto::order::wire::decoded;
use sdm_proto::stamp::Stamps;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::State;
use sdm_state::holding_replica;
use sdm_state::plan::is_commit_target;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::IllegalMark;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::catalog::RAW_BLOCK_BYTES;
use sdm_state::tables::catalog::Snapshot;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::restore::DAMAGED_RECORDS;
use sdm_state::tables::later_changes::LaterChange;

/// How much of a name is kept when a suffix makes it unique.
const STEM_CHARS_MAX: usize = 40;

/// A merge writes whole clusters. A smaller change of a file's allocation is the file system's own metadata.
const CLUSTER_BYTES: u64 = 64 << 10;

/// The row of a placement, from its mark. None if the mark does not name a disk.
pub(crate) fn placement_row(domain: DomainId, image: &wire::FoundImage) -> Option<Placement> {
    Some(Placement {
        id: image.name.parse().ok()?,
        domain,
        disk: image.disk_id.parse().ok()?,
        token: image.token.parse().ok()?,
        // A mark that a repair has rebuilt names no transaction.
        txn: image.transaction_id.parse().unwrap_or_default(),
        cluster: Some(image.cluster_id.parse().ok()?),
        stamps: Stamps::default(),
    })
}

pub(crate) fn allocated_bytes(image: &wire::FoundImage) -> u64 {
    image.volumes.iter().map(|volume| volume.allocated_bytes).fold(0, u64::saturating_add)
}

/// The volumes of a placement, base first.
///
/// # Errors
/// Why the `.meta` files do not describe one complete chain.
pub(crate) fn chain(image: &wire::FoundImage) -> Result<Vec<&wire::FoundVolume>, String> {
    if let Some(bad) = image.volumes.iter().find(|volume| volume.format.is_empty()) {
        return Err(format!("the metadata of volume {} cannot be read: {}", bad.volume_id, bad.words));
    }
    let mut chain: Vec<&wire::FoundVolume> = Vec::new();
    for _ in &image.volumes {
        let parent = chain.last().map_or("", |volume| volume.volume_id.as_str());
        let child = image.volumes.iter().find(|volume| volume.parent_id == parent);
        chain.push(child.ok_or("its volumes do not form one chain")?);
    }
    match chain.last() {
        Some(top) if top.role != "INTERNAL" && (top.role == "LEAF" || chain.len() == 1) => Ok(chain),
        _ => Err("its top volume is missing".to_owned()),
    }
}

/// The virtual size, taken from the file because a guest may have grown it.
pub(crate) fn virtual_size(volume: &wire::FoundVolume) -> u64 {
    if volume.format == "raw" { volume.file_size } else { volume.image_size }
}

fn layer_name(volume: &wire::FoundVolume) -> Option<LayerName> {
    decoded(&volume.layer_name).ok()
}

/// The number of volumes that are known to belong to other disks.
pub(crate) fn count_borrowed(image: &wire::FoundImage) -> usize {
    image.volumes.iter().filter(|volume| layer_name(volume) == Some(LayerName::Borrowed)).count()
}

/// Whether a commit of the layer above has begun. The chain reads the same, but the volume is no snapshot any more.
fn is_partly_overwritten(image: &wire::FoundImage, volume: &wire::FoundVolume) -> bool {
    image.volume_ids.contains(&volume.committed_volume_id)
}

/// Whether the catalog still has a snapshot in such a volume.
pub(crate) fn has_overwritten_snapshot(state: &State, image: &wire::FoundImage) -> bool {
    let overwritten = image.volumes.iter().filter(|volume| is_partly_overwritten(image, volume));
    let mut known = overwritten.filter_map(|volume| state.volumes.get(&volume.volume_id.parse().ok()?));
    known.any(|row| row.snapshot.is_some())
}

/// Whether a lower layer is larger than the catalog says. A commit that did not finish has then grown it.
pub(crate) fn has_grown_layer(state: &State, image: &wire::FoundImage) -> bool {
    let mut layers = image.volumes.iter().filter(|volume| volume.format == "qcow2");
    layers.any(|layer| {
        let is_lower = image.volumes.iter().any(|other| other.parent_id == layer.volume_id);
        let known = layer.volume_id.parse().ok().and_then(|id| state.volumes.get(&id));
        is_lower && known.is_some_and(|row| row.virtual_size < layer.image_size)
    })
}

/// Whether sdm has made a volume illegal that this storage does not mark so. The damage was then on other LUNs.
pub(crate) fn is_legal_again(state: &State, image: &wire::FoundImage) -> bool {
    let mut known = image.volumes.iter().filter_map(|volume| state.volumes.get(&volume.volume_id.parse().ok()?));
    image.volumes.iter().all(|volume| !volume.illegal)
        && known.any(|row| row.illegal_mark.as_ref().is_some_and(|mark| mark.by.is_empty()))
}

pub(crate) fn has_other_sizes(state: &State, image: &wire::FoundImage) -> bool {
    let sizes = |row: &Volume| (row.file_size, row.virtual_size);
    let mut found = image.volumes.iter().filter_map(|volume| volume_row(state, DiskId::default(), volume).ok());
    found.any(|row| state.volumes.get(&row.id).is_some_and(|known| sizes(known) != sizes(&row)))
}

/// The rows of the disk as this placement has it. What the storage does not record comes from the catalog, if the
/// catalog knows the disk. The `damaged` volumes are illegal.
///
/// # Errors
/// Why the placement is not a complete disk.
pub(crate) fn disk_rows(
    state: &State,
    placement: &Placement,
    image: &wire::FoundImage,
    damaged: &[VolumeId],
) -> Result<(Disk, Vec<Volume>), String> {
    let chain = chain(image)?;
    let top = chain.last().ok_or("it has no volumes")?;
    let mut volumes = Vec::new();
    for found in &chain {
        let mut row = volume_row(state, placement.disk, found)?;
        if holding_replica(state, placement.disk).is_some() && found.volume_id != top.volume_id {
            row.digest = found.manifest_digest[..].try_into().ok();
        }
        let is_partly_overwritten = is_partly_overwritten(image, found);
        let is_overwritten =
            is_partly_overwritten || may_be_overwritten(state, &row, &chain) || has_other_name(&row, found);
        if is_overwritten {
            row.snapshot = None;
            row.pending_merge = None;
            row.overwritten = true;
        }
        if found.volume_id == top.volume_id {
            row.overwritten |= row.snapshot.take().is_some();
            row.overwritten |= row.pending_merge.take().is_some();
        } else if !is_partly_overwritten
            && row.disk == placement.disk
            && row.snapshot.is_none()
            && (is_overwritten || was_writable(state, row.id))
        {
            row.snapshot = recovered_snapshot(state, placement, found, row.id)?;
        }
        volumes.push(row);
    }
    let mark_illegal = |row: &mut Volume, reason: &str| {
        let illegal_mark =
            IllegalMark { since_ms: state.meta.clock_ms, by: String::new(), reason: reason.to_owned().into() };
        row.legal = false;
        row.illegal_mark = Some(Box::new(illegal_mark));
    };
    // No other catalog says which lower volumes of accepted LUNs are illegal.
    let has_illegal_layer =
        block::acceptance(state, placement.domain).is_some() && chain.iter().any(|volume| volume.illegal);
    if (top.illegal || has_illegal_layer)
        && let Some(leaf) = volumes.last_mut()
    {
        mark_illegal(leaf, LaterChange::Deleted.illegal_reason().unwrap_or_default());
    }
    for row in volumes.iter_mut().filter(|row| damaged.contains(&row.id)) {
        mark_illegal(row, DAMAGED_RECORDS);
    }
    let ids = volumes.iter().map(|row| row.id).collect();
    let disk = match state.disks.get(&placement.disk) {
        Some(known) => Disk { placement: placement.id, volumes: ids, has_lost_copy: false, ..known.clone() },
        None => Disk {
            id: placement.disk,
            name: free_name(state, placement.disk, &top.disk_name)?,
            placement: placement.id,
            volumes: ids,
            created_by: placement.txn,
            created_ms: state.meta.clock_ms,
            created_unix_ms: 0,
            description: top.disk_description.clone(),
            template: top.role == "SHARED",
            unmeasured_since: None,
            foreign_chain: None,
            has_lost_copy: false,
            later_change: None,
            ovirt: None,
            labels: Default::default(),
        },
    };
    Ok((disk, volumes))
}

/// A shared volume that the placement has with other data than the catalog knows, because a commit has written it since.
pub(crate) fn rewritten_volume(state: &State, image: &wire::FoundImage) -> Option<VolumeId> {
    let is_rewritten = |found: &wire::FoundVolume, known: &Volume| {
        let committed = found.committed_volume_id.parse::<VolumeId>().ok();
        let is_new_commit = committed.is_some_and(|upper| !known.overwritten || state.volumes.contains(&upper));
        is_new_commit && known.snapshot.is_some()
    };
    let known =
        image.volumes.iter().filter_map(|found| Some((found, state.volumes.get(&found.volume_id.parse().ok()?)?)));
    let mut shared = known.filter(|(_, known)| state.users_of(known.id).nth(1).is_some());
    shared.find(|(found, known)| is_rewritten(found, known)).map(|(_, known)| known.id)
}

/// Whether the mark has another snapshot in the volume than the catalog. A commit moves a snapshot to the volume below.
fn has_other_name(row: &Volume, found: &wire::FoundVolume) -> bool {
    match layer_name(found) {
        Some(LayerName::Snapshot { name, created_unix_ms }) => row
            .snapshot
            .as_ref()
            .is_some_and(|known| known.name.as_str() != name || known.created_unix_ms != created_unix_ms),
        Some(LayerName::Unnamed | LayerName::Borrowed) | None => false,
    }
}

/// Only the marks of block domains have the names of snapshots, from release 0.4 on.
fn recovered_snapshot(
    state: &State,
    placement: &Placement,
    found: &wire::FoundVolume,
    id: VolumeId,
) -> Result<Option<Snapshot>, String> {
    let (stored_name, created_unix_ms) = match layer_name(found) {
        Some(LayerName::Unnamed | LayerName::Borrowed) => return Ok(None),
        Some(LayerName::Snapshot { name, created_unix_ms }) => (name.parse::<Name>().ok(), created_unix_ms),
        None => (None, 0),
    };
    let description = match state.volumes.get(&id).and_then(|known| known.snapshot.as_ref()) {
        _ if stored_name.is_some() => String::new(),
        Some(old) => format!("was snapshot {} at the backup, and may have newer data", old.name),
        None => "made after the backup".to_owned(),
    };
    Ok(Some(Snapshot {
        id: None,
        name: stored_name.map_or_else(|| with_suffix("recovered", id.to_string()), Ok)?,
        description,
        created_ms: state.meta.clock_ms,
        created_unix_ms,
        txn: placement.txn,
        frozen: None,
        origin: None,
        exports: Vec::new(),
    }))
}

/// Whether a deletion after the backup may have written into a snapshot's volume: the layer that was above it is gone,
/// and the volume records a commit, has grown, or is large enough for a commit, which need not change its size.
fn may_be_overwritten(state: &State, found: &Volume, chain: &[&wire::FoundVolume]) -> bool {
    let Some(known) = state.volumes.get(&found.id).filter(|row| row.snapshot.is_some()) else { return false };
    let child =
        state.disks.get(&known.disk).and_then(|disk| disk.volumes.iter().skip_while(|id| **id != known.id).nth(1));
    let has_grown = found.file_size > known.file_size
        || found.allocated_bytes >= known.allocated_bytes.saturating_add(CLUSTER_BYTES);
    let is_child_gone = child.is_some_and(|id| chain.iter().all(|volume| volume.volume_id != id.to_string()));
    let had_commit =
        chain.iter().any(|own| own.volume_id == found.id.to_string() && !own.committed_volume_id.is_empty());
    is_child_gone && (had_commit || has_grown || is_commit_target(state, known))
}

/// Whether the catalog has a volume as a leaf, or does not have it, so that it was frozen after the backup.
fn was_writable(state: &State, volume: VolumeId) -> bool {
    let user = state.users_of(volume).next().and_then(|id| state.disks.get(&id));
    user.is_none_or(|disk| !disk.template && disk.volumes.last() == Some(&volume))
}

fn volume_row(state: &State, disk: DiskId, found: &wire::FoundVolume) -> Result<Volume, String> {
    let parse = |text: &str| text.parse::<VolumeId>().map_err(|error| error.to_string());
    let id = parse(&found.volume_id)?;
    let known = state.volumes.get(&id);
    let format = if found.format == "raw" { Format::Raw } else { Format::Qcow2 };
    // Only the catalog knows the size of a raw volume before it was padded.
    let unpadded = known.map(|row| row.virtual_size).filter(|size| {
        format == Format::Raw && size.checked_next_multiple_of(RAW_BLOCK_BYTES) == Some(found.file_size)
    });
    Ok(Volume {
        id,
        disk: known.map_or(disk, |row| row.disk),
        parent: (!found.parent_id.is_empty()).then(|| parse(&found.parent_id)).transpose()?,
        format,
        virtual_size: unpadded.unwrap_or_else(|| virtual_size(found)),
        file_size: found.file_size,
        allocated_bytes: found.allocated_bytes,
        legal: true,
        blake3: None,
        digest: None,
        preallocated: found.preallocated,
        snapshot: known.and_then(|row| row.snapshot.clone()),
        illegal_mark: None,
        overwritten: known.is_some_and(|row| row.overwritten),
        check: None,
        unwritten: false,
        has_equal_copies: false,
        pending_merge: known.and_then(|row| row.pending_merge.clone()),
    })
}

/// The name from the `.meta` file, with the start of the disk's id appended if another disk has that name.
fn free_name(state: &State, disk: DiskId, recorded: &str) -> Result<Name, String> {
    match recorded.parse::<Name>() {
        Ok(name) if state.disk_named(&name).is_none() => Ok(name),
        Ok(name) => with_suffix(name.as_str(), disk.to_string()),
        Err(_) => with_suffix("recovered", disk.to_string()),
    }
}

fn with_suffix(stem: &str, id: String) -> Result<Name, String> {
    format!("{stem:.STEM_CHARS_MAX$}-{id:.8}").parse::<Name>().map_err(|error| error.to_string())
}
