//! Writes the rows of block domains and keeps their indexes. Callers validate the change.

use crate::index::deadlines;
use crate::index::extents::Room;
use crate::state::State;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reserve;
use crate::tables::shared_storage::extents::Reuse;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::NO_SLOT;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;

/// Makes a domain's pools agree with its row.
pub(crate) fn index_pools(state: &mut State, domain: DomainId, block: &BlockDomain) {
    let index = &mut state.index.extents;
    let pools = index.pools.entry(domain).or_default();
    pools.extents.grow_to(block.layout.extents);
    pools.volume_slots.grow_to(block.layout.volume_slots);
    pools.mark_slots.grow_to(block.layout.mark_slots);
    let all = ExtentRange { first: 0, count: block.layout.extents };
    let closed = match block.outdated {
        Some(_) => ExtentSet::from_iter([all]),
        None => block.closed_extents(),
    };
    if closed == pools.closed {
        return;
    }
    pools.set_closed(closed);
    let retired = index.retired.get(domain).filter_map(|id| state.extent_maps.get(&id));
    let rows = retired.flat_map(|map| &map.allocations).filter_map(|id| state.allocations.get(id));
    pools.retired.extents = rows.map(|row| pools.count_open(&row.allocation.runs)).fold(0, u32::saturating_add);
}

pub(crate) fn put_allocation(state: &mut State, row: DomainAllocation) {
    remove_allocation(state, row.allocation.id);
    if let Some(pools) = state.index.extents.pools.get_mut(&row.domain) {
        for run in &row.allocation.runs {
            pools.take_extents(*run);
        }
        pools.volume_slots.take(ExtentRange::one(row.allocation.slot));
    }
    state.allocations.put(row.allocation.id, row);
}

pub(crate) fn remove_allocation(state: &mut State, id: Token) {
    let Some(row) = state.allocations.get(&id) else { return };
    if let Some(pools) = state.index.extents.pools.get_mut(&row.domain) {
        for run in &row.allocation.runs {
            pools.give_extents(*run);
        }
        if row.allocation.slot != NO_SLOT {
            pools.volume_slots.give(ExtentRange::one(row.allocation.slot));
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
    for id in &map.allocations {
        index.users.set(*id, map.placement, is_present);
    }
    let maps = if map.reuse == Reuse::Retired { &mut index.retired } else { &mut index.maps };
    maps.set(map.domain, map.placement, is_present);
    let Some(pools) = index.pools.get_mut(&map.domain) else { return };
    match map.slot.map(ExtentRange::one) {
        Some(slot) if is_present => pools.mark_slots.take(slot),
        Some(slot) => pools.mark_slots.give(slot),
        None => {}
    }
    // No other map names the allocations of a retired one, and they no longer change.
    if map.reuse == Reuse::Retired {
        let volumes = map.allocations.iter().filter_map(|id| state.allocations.get(id)).map(|row| &row.allocation);
        let volumes = volumes.map(|own| Room {
            extents: pools.count_open(&own.runs),
            volumes: (own.slot != NO_SLOT).into(),
            marks: 0,
        });
        let room = volumes.fold(Room { marks: map.slot.is_some().into(), ..Room::default() }, Room::plus);
        pools.retired = if is_present { pools.retired.plus(room) } else { pools.retired.minus(room) };
    }
}

pub(crate) fn put_grant(state: &mut State, grant: Grant) {
    if let Some(old) = state.grants.get(&grant.id).cloned() {
        index_grant(state, &old, false);
    }
    index_grant(state, &grant, true);
    state.grants.put(grant.id, grant);
}

pub(crate) fn remove_grant(state: &mut State, grant: &Grant) {
    index_grant(state, grant, false);
    state.grants.remove(&grant.id);
}

fn index_grant(state: &mut State, grant: &Grant, is_present: bool) {
    match deadlines::of_grant(grant) {
        Some(entry) if is_present => _ = state.index.due.insert(entry),
        Some(entry) => _ = state.index.due.remove(&entry),
        None => {}
    }
    let index = &mut state.index.extents;
    index.grants_by_attempt.set(grant.attempt, grant.id, is_present);
    index.grants_by_worker.set(grant.worker, grant.id, is_present);
    if let Some(guest) = grant.guest {
        index.grants_by_disk.set(guest.disk, grant.id, is_present);
    }
    if let Some(growth) = grant.growth() {
        index.grants_by_reserve.set((grant.domain, growth.host), grant.id, is_present);
        index.changed_reserves.insert((grant.domain, growth.host));
    }
    for placement in &grant.placements {
        index.grants_by_placement.set(*placement, grant.id, is_present);
    }
}

pub(crate) fn put_reserve(state: &mut State, reserve: Reserve) {
    remove_reserve(state, (reserve.domain, reserve.worker));
    if let Some(pools) = state.index.extents.pools.get_mut(&reserve.domain) {
        for run in reserve.extents.runs() {
            pools.take_extents(*run);
        }
    }
    state.reserves.put((reserve.domain, reserve.worker), reserve);
}

pub(crate) fn remove_reserve(state: &mut State, key: (DomainId, WorkerId)) {
    if let Some((reserve, pools)) = state.reserves.get(&key).zip(state.index.extents.pools.get_mut(&key.0)) {
        for run in reserve.extents.runs() {
            pools.give_extents(*run);
        }
    }
    state.reserves.remove(&key);
}

/// Marks the disk, so that its grants are compared with its attachments at the end of the entry.
pub(crate) fn mark_changed(state: &mut State, disk: DiskId) {
    if !state.index.extents.pools.is_empty() {
        state.index.extents.changed_disks.insert(disk);
    }
}
