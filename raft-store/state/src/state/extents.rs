//! Writes the rows of block domains and keeps their indexes. Callers validate the change.

use crate::state::State;
use crate::tables::extents::DomainAllocation;
use crate::tables::extents::ExtentMap;
use crate::tables::extents::Grant;
use crate::tables::extents::Reuse;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::Run;
use sdm_proto::ids::PlacementId;
use sdm_proto::token::Token;

pub(crate) fn put_allocation(state: &mut State, row: DomainAllocation) {
    remove_allocation(state, row.allocation.id);
    if let Some(pools) = state.index.extents.pools.get_mut(&row.domain) {
        row.allocation.runs.iter().for_each(|run| pools.extents.take(*run));
        pools.volume_slots.take(Run::one(row.allocation.slot));
    }
    state.allocations.put(row.allocation.id, row);
}

pub(crate) fn remove_allocation(state: &mut State, id: Token) {
    let Some(row) = state.allocations.get(&id) else { return };
    if let Some(pools) = state.index.extents.pools.get_mut(&row.domain) {
        row.allocation.runs.iter().for_each(|run| pools.extents.give(*run));
        if row.allocation.slot != NO_SLOT {
            pools.volume_slots.give(Run::one(row.allocation.slot));
        }
    }
    state.allocations.remove(&id);
}

/// An allocation that the map no longer names must have another user.
pub(crate) fn put_map(state: &mut State, map: ExtentMap) {
    if let Some(old) = state.extent_maps.get(&map.placement).cloned() {
        index_map(state, &old, false);
    }
    index_map(state, &map, true);
    state.extent_maps.put(map.placement, map);
}

/// Removes a map, and frees the allocations that no other map names.
pub(crate) fn remove_map(state: &mut State, placement: PlacementId) {
    let Some(map) = state.extent_maps.get(&placement).cloned() else { return };
    index_map(state, &map, false);
    state.extent_maps.remove(&placement);
    for id in map.allocations {
        if state.index.extents.users.count(id) == 0 {
            remove_allocation(state, id);
        }
    }
}

fn index_map(state: &mut State, map: &ExtentMap, is_present: bool) {
    let index = &mut state.index.extents;
    map.allocations.iter().for_each(|id| index.users.set(*id, map.placement, is_present));
    let maps = if map.reuse == Reuse::Retired { &mut index.retired } else { &mut index.maps };
    maps.set(map.domain, map.placement, is_present);
    match (index.pools.get_mut(&map.domain), map.slot.map(Run::one)) {
        (Some(pools), Some(slot)) if is_present => pools.mark_slots.take(slot),
        (Some(pools), Some(slot)) => pools.mark_slots.give(slot),
        _ => {}
    }
}

/// The worker and the placements of a grant never change.
pub(crate) fn put_grant(state: &mut State, grant: Grant) {
    index_grant(state, &grant, true);
    state.grants.put(grant.id, grant);
}

pub(crate) fn remove_grant(state: &mut State, grant: &Grant) {
    index_grant(state, grant, false);
    state.grants.remove(&grant.id);
}

fn index_grant(state: &mut State, grant: &Grant, is_present: bool) {
    let index = &mut state.index.extents;
    index.grants_by_attempt.set(grant.attempt, grant.id, is_present);
    index.grants_by_worker.set(grant.worker, grant.id, is_present);
    grant.placements.iter().for_each(|placement| index.grants_by_placement.set(*placement, grant.id, is_present));
}
