//! Takes and returns the extents and slots of block domains.

use crate::apply::ApplyContext;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::index::extents::Pools;
use crate::index::extents::Room;
use crate::plan::domain::block_space::Need;
use crate::plan::domain::block_space::room_for;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::extents::put_allocation;
use crate::state::extents::put_map;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reuse;
use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::token::Token;

/// A volume that requests more extents also gets up to this many extra bytes, so that its requests are rare.
const HEADROOM_BYTES: u64 = 4 << 30;

/// Headroom takes at most one in this many of the free extents, so that it does not starve other work.
const HEADROOM_SHARE: u32 = 8;

/// Removes retired maps until `needed` is free, and returns a copy of the domain's pools. If even all retired maps would
/// not be enough, it removes none.
fn make_room(state: &mut State, domain: DomainId, needed: Room) -> Option<Pools> {
    if !block::free_room(state, domain).covers(needed) {
        return None;
    }
    while !state.index.extents.pools.get(&domain)?.free().covers(needed) {
        let retired = state.index.extents.retired.get(domain).next()?;
        retire(state, Retired::Map(retired), Proof::Gone);
    }
    state.index.extents.pools.get(&domain).cloned()
}

/// The allocation with `count` more extents, which are taken from `pools`.
fn extended(pools: &mut Pools, mut allocation: Allocation, mut count: u32) -> Option<Allocation> {
    while count > 0 {
        let run = pools.extents.choose(count, allocation.runs.last().map(|last| last.end()))?;
        pools.extents.take(run);
        allocation.append(run);
        count -= run.count;
        if allocation.runs.len() > RANGES_MAX {
            return None;
        }
    }
    Some(allocation)
}

/// Stores the map of a new placement. Returns the bytes that it needs if they cannot be granted.
pub(super) fn allocate(
    state: &mut State,
    context: &mut ApplyContext,
    (domain, placement): (DomainId, PlacementId),
    needs: &[Need],
) -> Result<(), u64> {
    let needed = room_for(needs);
    let bytes = block::layout(state, domain).map_or(0, |layout| layout.bytes_of(needed.extents));
    // Everything is chosen from a copy first, so that a failure changes nothing.
    let mut pools = make_room(state, domain, needed).ok_or(bytes)?;
    let mut allocations = Vec::new();
    let mut new = Vec::new();
    for need in needs {
        match *need {
            Need::Shared(id) => allocations.push(id),
            Need::New { volume, extents } => {
                let slot = pools.volume_slots.choose(1, pools.volume_slots.lowest()).ok_or(bytes)?;
                pools.volume_slots.take(slot);
                let id = context.next_token(state);
                let empty = Allocation { id, volume: volume.uuid(), slot: slot.first, runs: Vec::new() };
                allocations.push(id);
                new.push(extended(&mut pools, empty, extents).ok_or(bytes)?);
            }
        }
    }
    for allocation in new {
        put_allocation(state, DomainAllocation::new(domain, allocation));
    }
    put_map(state, ExtentMap { placement, domain, slot: pools.mark_slots.lowest(), allocations, reuse: Reuse::AtOnce });
    Ok(())
}

/// Makes an allocation hold at least `bytes`. Returns the bytes that it lacks if they cannot be granted.
pub(super) fn grow(state: &mut State, id: Token, bytes: u64) -> Result<(), u64> {
    let DomainAllocation { domain, allocation, is_unconfirmed } = state.allocations.get(&id).cloned().ok_or(bytes)?;
    let layout = block::layout(state, domain).ok_or(bytes)?;
    let present = allocation.extent_count();
    let missing = layout.extents_for(bytes).saturating_sub(present);
    let missing_bytes = layout.bytes_of(missing);
    let wanted_headroom = present.min(layout.extents_for(HEADROOM_BYTES));
    if missing == 0 {
        return Ok(());
    }
    let mut pools = make_room(state, domain, Room { extents: missing, ..Room::default() }).ok_or(missing_bytes)?;
    // An attached volume gets no headroom, because no result would trim it afterwards.
    let is_attached = block::grants_on_allocation(state, id).any(Grant::is_open_for_guest);
    let available_headroom = pools.extents.free().saturating_sub(missing) / HEADROOM_SHARE;
    let headroom = if is_attached { 0 } else { wanted_headroom.min(available_headroom) };
    let allocation = extended(&mut pools, allocation, missing + headroom).ok_or(missing_bytes)?;
    put_allocation(state, DomainAllocation { domain, allocation, is_unconfirmed });
    Ok(())
}

/// Frees the extents of an allocation beyond `bytes`, unless a host may know of them. They have no owner record,
/// because a worker counts every extent that has one.
pub(super) fn trim(state: &mut State, id: Token, bytes: u64) {
    if block::grants_on_allocation(state, id).next().is_none() {
        truncate(state, id, bytes, false);
    }
}

/// Frees the extents of an allocation beyond `bytes`.
pub(super) fn truncate(state: &mut State, id: Token, bytes: u64, is_reused_last: bool) {
    let Some(mut row) = state.allocations.get(&id).cloned() else { return };
    let used = block::layout(state, row.domain).map_or(u32::MAX, |layout| layout.extents_for(bytes).max(1));
    let domain = row.domain;
    let whole = row.allocation.clone();
    row.allocation.truncate(used);
    put_allocation(state, row);
    let is_last = |user| state.extent_maps.get(&user).is_some_and(|map| map.reuse == Reuse::Last);
    if is_reused_last || state.index.extents.users.get(id).any(is_last) {
        put_retired_map(state, domain, whole.extents().skip(used as usize));
    }
}

/// Gives free extents a retired map of their own, so that they are reused last.
pub(super) fn put_retired_map(state: &mut State, domain: DomainId, extents: impl Iterator<Item = u32>) {
    let mut extents = extents.peekable();
    let Some(first) = extents.peek() else { return };
    // No other retired map has this extent, so the id is unused.
    let placement = PlacementId::derive("trimmed extents", &[domain.bytes(), &first.to_be_bytes()]);
    let id = Token::adopted(placement);
    let mut allocation = Allocation { id, volume: placement.uuid(), slot: NO_SLOT, runs: Vec::new() };
    for extent in extents {
        allocation.append(ExtentRange::one(extent));
    }
    put_allocation(state, DomainAllocation::new(domain, allocation));
    put_map(state, ExtentMap { placement, domain, slot: None, allocations: vec![id], reuse: Reuse::Retired });
}

/// Up to `count` free extents, for a reserve. The caller takes them.
pub(super) fn choose(state: &mut State, domain: DomainId, count: u32) -> Vec<ExtentRange> {
    let mut count = count.min(block::free_room(state, domain).extents);
    let mut runs = Vec::new();
    let Some(mut pools) = make_room(state, domain, Room { extents: count, ..Room::default() }) else { return runs };
    while count > 0
        && runs.len() < RANGES_MAX
        && let Some(run) = pools.extents.choose(count, None)
    {
        pools.extents.take(run);
        count -= run.count;
        runs.push(run);
    }
    runs
}
