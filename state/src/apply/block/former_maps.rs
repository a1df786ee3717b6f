//! Keeps the maps that an acceptance drops. The extents that no record claims afterwards become held garbage, because
//! another program may have overwritten only their records. A repair that trusts the catalog gives them back.

use super::restore::extend_map;
use crate::apply::ApplyContext;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::extents::put_allocation;
use crate::state::extents::put_map;
use crate::state::extents::remove_allocation;
use crate::tables::catalog::Disk;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Reuse;
use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

fn rows(state: &State, domain: DomainId) -> Vec<Garbage> {
    state.garbage_in(domain).filter(|row| row.former_map.is_some()).cloned().collect()
}

/// The allocation that holds the unclaimed extents of a former one. The records on the LUNs may still use the former id.
fn held_id(former: &Allocation) -> Token {
    Token::adopted(PlacementId::derive("former allocation", &[former.id.to_string().as_bytes()]))
}

fn disk_at(state: &State, placement: PlacementId) -> Option<&Disk> {
    match state.placements.get(&placement) {
        Some(row) => state.disks.get(&row.disk),
        None => Some(&state.trash_at(placement)?.disk),
    }
}

/// Stores each of these maps in a garbage row, which has no extents until the LUNs are read.
pub(super) fn store(state: &mut State, context: &mut ApplyContext, domain: DomainId, placements: &[PlacementId]) {
    let Some(place) = state.domains.get(&domain).map(Place::within) else { return };
    let stored = state.garbage_in(domain).filter(|row| row.former_map.is_some());
    let stored: BTreeSet<PlacementId> = stored.filter_map(|row| row.placement).collect();
    for placement in placements.iter().filter(|placement| !stored.contains(placement)) {
        let is_retired = state.extent_maps.get(placement).is_some_and(|map| map.reuse == Reuse::Retired);
        let Some(map) = block::placement_map(state, *placement).filter(|_| !is_retired) else { continue };
        let owner = disk_at(state, *placement)
            .map_or_else(|| format!("placement {placement}"), |disk| format!("disk {}", disk.name));
        let evidence = format!("extents that {owner} had, and that no record on the accepted LUNs claims").into();
        let id = context.next_token(state);
        let held_placement = PlacementId::derive("former extents", &[domain.bytes(), id.to_string().as_bytes()]);
        let files = Files {
            id,
            kind: Kind::Orphan,
            place: place.clone(),
            placement: Some(held_placement),
            creator: Token::adopted(held_placement),
            cluster: None,
            txn: TxnId::default(),
            evidence,
            bytes: 0,
        };
        retire(state, Retired::Files(files), Proof::Missing(Doubt::UnclaimedExtents));
        state.change_garbage(id, |row| row.former_map = Some(Box::new(map)));
    }
}

/// Gives each stored map the part of its extents that is still free, and drops the rows that get none. The domain must
/// still be unmapped, so that two maps of one allocation can both add extents.
pub(super) fn hold_unclaimed(state: &mut State, domain: DomainId) {
    let Some(removed) = block::layout(state, domain).map(|layout| layout.removed.clone()) else { return };
    // After a restore of the LUNs or of the cluster, the extents do not have what the former map describes.
    let may_return = block::is_accepting(state, domain) && !block::follows_restore(state, domain);
    for row in rows(state, domain) {
        let (Some(placement), Some(former)) = (row.placement, &row.former_map) else { continue };
        let mut map = PlacementMap { placement: placement.uuid(), ..PlacementMap::clone(former) };
        for mapped in &mut map.volumes {
            let mut held =
                Allocation { id: held_id(&mapped.allocation), runs: Vec::new(), ..mapped.allocation.clone() };
            for extent in mapped.allocation.extents().map(ExtentRange::one).filter(|extent| !removed.overlaps(*extent))
            {
                held.append(extent);
            }
            mapped.allocation = held;
        }
        let cluster = state.cluster_id().uuid();
        let found = RecordedPlacement { map, token: row.creator, cluster, is_published: false, broken: Vec::new() };
        extend_map(state, domain, &found);
        let is_empty = |map: &ExtentMap| map.allocations.is_empty();
        // The map of a disk whose mark alone is lost is worth keeping.
        if state.extent_maps.get(&placement).is_some_and(is_empty) && !(may_return && lacks_mark(state, former)) {
            retire(state, Retired::Map(placement), Proof::Gone);
            state.remove_garbage(row.id);
        } else {
            let bytes = block::own_bytes(state, placement).unwrap_or(0);
            state.change_garbage(row.id, |row| {
                row.bytes = bytes;
                row.former_map.take_if(|_| !may_return);
            });
        }
    }
}

fn lacks_mark(state: &State, former: &PlacementMap) -> bool {
    let placement = PlacementId::from_uuid(former.placement);
    former.slot.is_some()
        && disk_at(state, placement).is_some()
        && state.extent_maps.get(&placement).is_none_or(|map| map.slot.is_none())
}

/// Gives their former maps back to the disks that the acceptance has not found, unless a part has another owner by now.
pub(super) fn give_back(state: &mut State, domain: DomainId) {
    for row in rows(state, domain).into_iter().filter(|row| !row.is_deletion_assigned()) {
        let (Some(held), Some(former)) = (row.placement, row.former_map) else { continue };
        let placement = PlacementId::from_uuid(former.placement);
        if !is_intact(state, domain, held, &former) {
            continue;
        }
        for allocation in former.volumes.iter().map(|mapped| &mapped.allocation) {
            rejoin(state, domain, allocation);
        }
        // Both maps name the mark's slot for a moment, so the held one gives it up first.
        if let Some(map) = state.extent_maps.get(&held).cloned() {
            put_map(state, ExtentMap { slot: None, ..map });
        }
        let allocations = former.volumes.iter().map(|mapped| mapped.allocation.id).collect();
        put_map(state, ExtentMap { placement, domain, slot: former.slot, allocations, reuse: Reuse::Last });
        retire(state, Retired::Map(held), Proof::Gone);
        state.remove_garbage(row.id);
    }
}

/// Whether the former map still fits its disk, and all of it is held or is still that disk's.
fn is_intact(state: &State, domain: DomainId, held: PlacementId, former: &PlacementMap) -> bool {
    let placement = PlacementId::from_uuid(former.placement);
    let Some((disk, pools)) = disk_at(state, placement).zip(state.index.extents.pools.get(&domain)) else {
        return false;
    };
    let allocations = || former.volumes.iter().map(|mapped| &mapped.allocation);
    let is_whole = |allocation: &Allocation| {
        let parts = [allocation.id, held_id(allocation)].map(|id| state.allocations.get(&id));
        let parts = || parts.iter().flatten().map(|row| &row.allocation);
        let has_slot = pools.volume_slots.contains(allocation.slot) || parts().any(|part| part.slot == allocation.slot);
        let extents: BTreeSet<u32> = parts().flat_map(Allocation::extents).collect();
        parts().all(|part| part.volume == allocation.volume) && has_slot && extents == allocation.extents().collect()
    };
    let maps = || [held, placement].into_iter().filter_map(|id| state.extent_maps.get(&id));
    let has_mark_slot = former.slot.is_some() && maps().any(|map| map.slot == former.slot);
    let mut current = state.extent_maps.get(&placement).into_iter().flat_map(|map| &map.allocations);
    disk.volumes.iter().map(|id| id.uuid()).eq(allocations().map(|allocation| allocation.volume))
        && block::grants_on(state, placement).next().is_none()
        && current.all(|id| allocations().any(|allocation| allocation.id == *id))
        && has_mark_slot
        && allocations().all(is_whole)
}

/// Joins the held extents with those that the records still claim. Other held maps may share the volume.
fn rejoin(state: &mut State, domain: DomainId, allocation: &Allocation) {
    let held = held_id(allocation);
    remove_allocation(state, held);
    put_allocation(state, DomainAllocation::new(domain, allocation.clone()));
    for user in state.index.extents.users.get(held).collect::<Vec<_>>() {
        let Some(mut map) = state.extent_maps.get(&user).cloned() else { continue };
        for id in map.allocations.iter_mut().filter(|id| **id == held) {
            *id = allocation.id;
        }
        put_map(state, map);
    }
}
