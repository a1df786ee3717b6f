//! Estimates what the current stage of a transaction needs of a block domain. The early refusal, the dry run and the
//! allocation all use these numbers. A LUN has no holes, so a volume needs extents for its whole length.

use crate::index::extents::Room;
use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::LayerSource;
use crate::plan::chain_plan::QCOW2_FIXED_BYTES;
use crate::plan::chain_plan::QCOW2_SHARE;
use crate::plan::disk::commits::commit_of;
use crate::plan::disk::commits::has_begun;
use crate::plan::disk::volumes::in_place_volume;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Stage;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;

/// The storage of one volume of a new placement. A new volume asks for more extents if it needs them.
pub(crate) enum Need {
    Shared(Token),
    New { volume: VolumeId, extents: u32 },
}

/// What the stage takes from a block domain, if it writes one.
pub(crate) fn demand(state: &State, txn: &Txn) -> Option<(DomainId, Room)> {
    match needs(state, txn) {
        Some((domain, needs)) => Some((domain, room_for(&needs))),
        None => growth(state, txn),
    }
}

pub(crate) fn room_for(needs: &[Need]) -> Room {
    needs.iter().fold(Room { marks: 1, ..Room::default() }, |room, need| match need {
        Need::Shared(_) => room,
        Need::New { extents, .. } => room.plus(Room { extents: *extents, volumes: 1, marks: 0 }),
    })
}

/// The volumes of the placement that the stage builds in a block domain, base first.
pub(crate) fn needs(state: &State, txn: &Txn) -> Option<(DomainId, Vec<Need>)> {
    if !block::has_domains(state) {
        return None;
    }
    let checkpoint = txn.job.and_then(|id| state.jobs.get(&id)?.work.checkpoint.as_ref());
    let resumed = checkpoint.map(|checkpoint| checkpoint.token.placement(state.cluster_id()));
    let (domain, volumes) = new_volumes(state, txn)?;
    let layout = block::layout(state, domain)?;
    let need = |NewVolume { volume, linked, bytes }: NewVolume| {
        let shared = linked.or(resumed).and_then(|from| block::allocation_of(state, from, volume));
        shared.map_or(Need::New { volume, extents: layout.extents_for(bytes).max(1) }, |shared| Need::Shared(shared.id))
    };
    Some((domain, volumes.into_iter().map(need).collect()))
}

/// A volume of the placement that a stage builds.
struct NewVolume {
    volume: VolumeId,
    /// The placement that already has the volume.
    linked: Option<PlacementId>,
    /// Its estimated length, if no placement has it.
    bytes: u64,
}

fn new_volumes(state: &State, txn: &Txn) -> Option<(DomainId, Vec<NewVolume>)> {
    if txn.live().is_some_and(|live| live.stage != Stage::Build) {
        return None;
    }
    if let Spec::ImportDisk { domain, file_size, .. } = txn.spec {
        let volume = *txn.marker.as_ref()?.volumes.first()?;
        return Some((domain, vec![NewVolume { volume, linked: None, bytes: file_size }]));
    }
    if let Spec::MoveDisk { disk, to } = txn.spec
        && !txn.adds_leaf()
    {
        let volumes = state.chain(disk).map(|row| NewVolume { volume: row.id, linked: None, bytes: row.file_size });
        return Some((to, volumes.collect()));
    }
    let chain_plan = state.chain_plan(txn)?;
    let new_volume = |layer: &Layer| {
        let linked = if let LayerSource::LinkCopy(placement) = layer.from {
            Some(placement)
        } else if layer.from == LayerSource::Link {
            chain_plan.source.as_ref().map(|source| source.placement)
        } else {
            None
        };
        NewVolume { volume: layer.volume.id, linked, bytes: length(&chain_plan, layer) }
    };
    Some((chain_plan.target, chain_plan.layers.iter().map(new_volume).collect()))
}

fn length(chain_plan: &ChainPlan, layer: &Layer) -> u64 {
    let row = &layer.volume;
    let source = |id: &VolumeId| chain_plan.source.as_ref()?.volume(*id);
    match &layer.from {
        LayerSource::Link | LayerSource::LinkCopy(_) => 0,
        LayerSource::Changes { bytes, .. } | LayerSource::Received { bytes } => with_tables(*bytes),
        LayerSource::Bytes(id) => source(id).map_or(0, |source| source.file_size),
        LayerSource::Fresh | LayerSource::Flatten(_) if row.format == Format::Raw => row.virtual_size,
        LayerSource::Fresh | LayerSource::Flatten(_) if row.preallocated => with_tables(row.virtual_size),
        LayerSource::Fresh => 0,
        LayerSource::Flatten(ids) => with_tables(
            ids.iter().filter_map(source).map(data_bytes).fold(0, u64::saturating_add).min(row.virtual_size),
        ),
    }
}

/// The extents that a resize or a merge in place adds to its volume.
fn growth(state: &State, txn: &Txn) -> Option<(DomainId, Room)> {
    let volume = in_place_volume(state, txn)?;
    let map = state.extent_maps.get(&state.disks.get(&txn.spec.describe().disk?)?.placement)?;
    let bytes = if let Spec::ResizeDisk { size, .. } = txn.spec {
        match volume.format {
            Format::Raw => size,
            Format::Qcow2 if volume.preallocated => with_tables(size),
            Format::Qcow2 => 0,
        }
    } else if let Some(merge) = commit_of(state, txn) {
        let is_full_size = volume.format == Format::Raw || volume.preallocated;
        let added =
            if is_full_size || merge.upper.unwritten || has_begun(&merge) { 0 } else { data_bytes(merge.upper) };
        volume.file_size.saturating_add(added).min(with_tables(volume.virtual_size))
    } else {
        let merged = data_bytes(state.volumes.get(&volume.parent?)?);
        volume.file_size.saturating_add(merged).min(with_tables(volume.virtual_size))
    };
    let present = block::allocation_of(state, map.placement, volume.id)?.extent_count();
    let extents = block::layout(state, map.domain)?.extents_for(bytes).saturating_sub(present);
    Some((map.domain, Room { extents, ..Room::default() }))
}

/// A file may have holes, and a volume of a block domain may end before its last extent does.
pub(crate) fn data_bytes(volume: &Volume) -> u64 {
    volume.allocated_bytes.min(volume.file_size)
}

pub(crate) fn with_tables(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / QCOW2_SHARE).saturating_add(QCOW2_FIXED_BYTES)
}
