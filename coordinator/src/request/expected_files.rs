//! Tells a worker which files the catalog expects, so that it can compare them with the storage.

use crate::request::worker_call;
use sdm_proto::ids::DiskId;
use sdm_proto::order::wire::layer;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::State;
use sdm_state::assignments::placed_chain;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Volume;

/// A request to compare placements of a domain with the storage, without hashes or lock tests.
pub(crate) fn check_request(
    state: &State,
    domain: &Domain,
    placements: Vec<wire::ExpectedPlacement>,
) -> wire::CheckPlacementsRequest {
    let ids = placements.iter().filter_map(|expected| expected.placement_id.parse().ok());
    wire::CheckPlacementsRequest {
        domain: Some(worker_call::target_with_maps(state, domain, ids)),
        pool_id: state.meta.pool_id.to_string(),
        cluster_id: state.cluster_id().to_string(),
        epoch: domain.adopted_epoch.unwrap_or(state.meta.epoch),
        placements,
        ..Default::default()
    }
}

/// What a worker should find in a disk's placement.
pub(crate) fn expected(state: &State, domain: &Domain, disk: DiskId) -> Option<wire::ExpectedPlacement> {
    let disk = state.disks.get(&disk)?;
    let placement = state.placements.get(&disk.placement).filter(|at| at.domain == domain.id)?;
    let volumes: Vec<Volume> = disk.volumes.iter().filter_map(|id| state.volumes.get(id)).cloned().collect();
    let shared = state.shared_in(domain.id, disk.id, disk.volumes.iter().copied());
    Some(wire::ExpectedPlacement {
        placement_id: placement.id.to_string(),
        creator_token: placement.token.to_string(),
        layers: placed_chain(volumes.iter(), disk.template, &shared).iter().map(layer).collect(),
        description: disk.stored_name().to_owned(),
    })
}
