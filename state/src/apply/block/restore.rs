//! Makes maps of what a scan found on the LUNs: all of them after a restore or an attach, and those of an audit's orphans.
//!
//! A map gets only the slots and extents that are free, so nothing gets two owners, whatever the records say. Nothing is
//! taken from a map either, so an entry can be repeated, and two reconciles can run at the same time.

use super::acceptance;
use super::former_maps;
use super::lifecycle::is_growth;
use crate::apply::ApplyContext;
use crate::apply::retirement::Retired;
use crate::apply::retirement::hold;
use crate::apply::retirement::retire;
use crate::shared_storage::block;
use crate::shared_storage::records;
use crate::state::State;
use crate::state::extents::mark_changed;
use crate::state::extents::put_allocation;
use crate::state::extents::put_map;
use crate::tables::catalog::Domain;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::reply::Reply;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Reuse;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// `None` once the domain is mapped, because a scan is then older than the state.
fn unmapped(state: &State, id: DomainId) -> Result<Option<Domain>, Refusal> {
    let domain = state.known_domain(id)?;
    acceptance::require_no_old_maps(state, id)?;
    Ok(block::is_unmapped(state, id).then(|| domain.clone()))
}

pub(in crate::apply) fn restore_layout(
    state: &mut State,
    id: DomainId,
    layout: &BlockLayout,
) -> Result<Reply, Refusal> {
    let Some(mut domain) = unmapped(state, id)? else { return Ok(Reply::Done) };
    if block::maps_in(state, id).next().is_none() {
        // The LUNs can also be smaller than in the backup, if they were restored too.
        state.index.extents.pools.remove(&id);
    } else if !block::layout(state, id).is_some_and(|known| is_growth(known, layout)) {
        let message = format!("the LUNs of domain {} have changed since a reconcile began to read them", domain.name);
        return Err(Refusal::new(Class::Precondition, Reason::LayoutWrong, message).hint(
            "present the same LUNs again, or restore the backup into a new directory and reconcile that cluster",
        ));
    }
    if let Some(block) = &mut domain.block {
        block.layout = layout.clone();
    }
    state.put_domain(domain);
    Ok(Reply::Done)
}

pub(in crate::apply) fn restore_maps(
    state: &mut State,
    context: &mut ApplyContext,
    id: DomainId,
    placements: &[RecordedPlacement],
) -> Result<Reply, Refusal> {
    let Some(domain) = unmapped(state, id)? else { return Ok(Reply::Done) };
    for found in placements {
        let found = &renamed_if_elsewhere(state, id, found);
        let placement = PlacementId::from_uuid(found.map.placement);
        let known = garbage_of(state, found).map(|row| (row.id, row.trash.is_some()));
        let is_unfinished = !found.is_published && state.domain_of_placement(placement).is_none();
        let doubt =
            if is_unfinished && !records::is_unexplained(found) { Doubt::OldHost } else { Doubt::DamagedRecords };
        let garbage = match known {
            Some((_, true)) => None,
            Some((garbage, false)) => {
                // The scan lists the volumes of a damaged mark under their creators, which may be superseded.
                if is_unfinished || found.map.slot.is_none() {
                    hold(state, garbage, &doubt);
                }
                Some(garbage)
            }
            None if is_unfinished => {
                let evidence = format!("{} (found after a restore)", records::describe(found));
                let files = orphan_files(state, context, Place::within(&domain), found, TxnId::default(), evidence);
                retire(state, Retired::Files(files), Proof::Missing(doubt))
            }
            None => None,
        };
        extend_map(state, id, found);
        if let Some(garbage) = garbage {
            let bytes = block::own_bytes(state, placement).unwrap_or(0);
            state.change_garbage(garbage, |row| row.bytes = bytes);
        }
    }
    Ok(Reply::Done)
}

/// Stores the maps of one page of an attach. What has not become a disk is held, because it may have a user's data.
pub(in crate::apply) fn adopt_maps(
    state: &mut State,
    context: &mut ApplyContext,
    id: DomainId,
    txn: TxnId,
    maps: &[RecordedPlacement],
) {
    let Some(place) = state.domains.get(&id).map(Place::within) else { return };
    for found in maps {
        let found = &renamed_if_elsewhere(state, id, found);
        let placement = PlacementId::from_uuid(found.map.placement);
        extend_map(state, id, found);
        if state.domain_of_placement(placement).is_some() || garbage_of(state, found).is_some() {
            continue;
        }
        let volumes: Vec<_> = found.map.volumes.iter().map(|mapped| mapped.allocation.volume.to_string()).collect();
        let evidence = format!("logical volumes that the attach found in no usable disk: {}", volumes.join(", "));
        let files = orphan_files(state, context, place.clone(), found, txn, evidence);
        retire(state, Retired::Files(files), Proof::Missing(Doubt::LeftByOvirt));
    }
}

fn orphan_files(
    state: &State,
    context: &mut ApplyContext,
    place: Place,
    found: &RecordedPlacement,
    txn: TxnId,
    evidence: String,
) -> Files {
    let placement = PlacementId::from_uuid(found.map.placement);
    Files {
        id: context.next_token(state),
        kind: Kind::Orphan,
        place,
        placement: Some(placement),
        creator: found.token,
        cluster: creator(state, found),
        txn,
        evidence: evidence.into(),
        bytes: block::own_bytes(state, placement).unwrap_or(0),
    }
}

/// A placement whose mark is damaged lacks the volumes that it took over from another one. It gets each one that the
/// domain has exactly once. Otherwise, the garbage that alone has such a volume is held.
fn complete_chains(state: &mut State, domain: DomainId) {
    let mut by_volume: BTreeMap<_, BTreeSet<Token>> = BTreeMap::new();
    for allocation in block::maps_in(state, domain).flat_map(|map| block::allocations(state, map)) {
        by_volume.entry(allocation.volume).or_default().insert(allocation.id);
    }
    let garbage: BTreeMap<_, _> = state.garbage_in(domain).filter_map(|row| Some((row.placement?, row.id))).collect();
    let placements = state.placements.values().filter(|row| row.domain == domain);
    for (placement, disk) in placements.map(|row| (row.id, row.disk)).collect::<Vec<_>>() {
        let chain: Vec<_> = state.chain(disk).map(|row| row.id).collect();
        for (position, volume) in chain.into_iter().enumerate() {
            if block::allocation_of(state, placement, volume).is_some() {
                continue;
            }
            let Some(found) = by_volume.get(&volume.uuid()) else { continue };
            if found.len() == 1
                && let Some(mut map) = state.extent_maps.get(&placement).cloned()
            {
                let position = position.min(map.allocations.len());
                map.allocations.splice(position..position, found.iter().copied());
                put_map(state, map);
            }
            for id in found {
                hold_if_only_garbage(state, *id, &garbage);
            }
        }
    }
}

/// Holds the garbage whose maps name the allocation, unless a map that is not garbage names it too.
fn hold_if_only_garbage(state: &mut State, allocation: Token, garbage: &BTreeMap<PlacementId, Token>) {
    let users = state.index.extents.users.get(allocation);
    let rows: Option<Vec<Token>> = users.map(|user| garbage.get(&user).copied()).collect();
    for id in rows.unwrap_or_default() {
        hold(state, id, &Doubt::DamagedRecords);
    }
}

pub(in crate::apply) fn finish_maps(state: &mut State, id: DomainId) -> Result<Reply, Refusal> {
    if let Some(mut domain) = unmapped(state, id)? {
        complete_chains(state, id);
        former_maps::hold_unclaimed(state, id);
        let attached: Vec<_> = state.attachments_in(id).map(|attachment| attachment.disk).collect();
        for disk in attached {
            mark_changed(state, disk);
        }
        if let Some(block) = &mut domain.block {
            block.is_mapped = true;
        }
        state.put_domain(domain);
        acceptance::finish(state, id);
    }
    Ok(Reply::Done)
}

/// Gives an orphan the part of its space that is still free. The error says why it gets no map.
pub(in crate::apply) fn map_orphan(state: &mut State, id: DomainId, found: &RecordedPlacement) -> Result<(), String> {
    let placement = PlacementId::from_uuid(found.map.placement);
    if block::layout(state, id).is_none() || block::is_unmapped(state, id) {
        return Err("the extents of the domain are not known".to_owned());
    }
    let is_mapped = state.extent_maps.get(&placement).is_some_and(|map| map.reuse != Reuse::Retired);
    if is_mapped || state.domain_of_placement(placement).is_some() || garbage_of(state, found).is_some() {
        return Err("it is already in the catalog, or recorded as garbage".to_owned());
    }
    let is_running = state.index.attempts.contains_key(&found.token);
    let is_of_this_cluster = creator(state, found).is_none();
    if is_running || (is_of_this_cluster && is_future(state, found.token)) {
        return Err("an attempt with its token may still create it".to_owned());
    }
    // The late write of a fenced host lands in the extents of a retired map, so the orphan replaces such maps.
    let retired = state.index.extents.retired.get(id).filter_map(|retired| state.extent_maps.get(&retired));
    let retired: Vec<_> = retired.filter(|map| overlaps(state, map, found)).map(|map| map.placement).collect();
    for retired_placement in retired {
        retire(state, Retired::Map(retired_placement), Proof::Gone);
    }
    extend_map(state, id, found);
    if state.extent_maps.get(&placement).is_some_and(|map| map.slot.is_none() && map.allocations.is_empty()) {
        retire(state, Retired::Map(placement), Proof::Gone);
        return Err("its space has other owners by now".to_owned());
    }
    Ok(())
}

/// The value of [`Garbage::cluster`].
pub(in crate::apply) fn creator(state: &State, found: &RecordedPlacement) -> Option<ClusterId> {
    Some(ClusterId::from_uuid(found.cluster)).filter(|cluster| *cluster != state.cluster_id())
}

/// Two clusters that were restored from one backup issue the same tokens, so the placement must match too.
fn garbage_of<'s>(state: &'s State, found: &RecordedPlacement) -> Option<&'s Garbage> {
    let from = state.index.garbage_by_creator.range((found.token, Token::default())..);
    let mut rows = from.take_while(|(creator, _)| *creator == found.token).filter_map(|(_, id)| state.garbage.get(id));
    rows.find(|row| row.placement == Some(PlacementId::from_uuid(found.map.placement)))
}

fn is_future(state: &State, token: Token) -> bool {
    (token.epoch, token.index) >= (state.meta.epoch, state.meta.applied_index)
}

fn overlaps(state: &State, map: &ExtentMap, found: &RecordedPlacement) -> bool {
    let shares_extent = |own: &Allocation, other: &Allocation| {
        own.runs.iter().any(|run| other.runs.iter().any(|other| run.first < other.end() && other.first < run.end()))
    };
    let shares = |own: &Allocation| {
        found.map.volumes.iter().any(|other| own.id == other.allocation.id || shares_extent(own, &other.allocation))
    };
    map.placement.uuid() == found.map.placement
        || (map.slot.is_some() && map.slot == found.map.slot)
        || block::allocations(state, map).any(shares)
}

/// A placement of another domain must not get this domain's extents. They are kept as unfinished work instead.
fn renamed_if_elsewhere(state: &State, domain: DomainId, found: &RecordedPlacement) -> RecordedPlacement {
    let id = PlacementId::from_uuid(found.map.placement);
    let mut found = found.clone();
    let mapped = state.extent_maps.get(&id).map(|map| map.domain);
    let homes = [mapped, state.domain_of_placement(id), garbage_of(state, &found).map(|row| row.place.domain)];
    if homes.into_iter().flatten().any(|home| home != domain) {
        let id = PlacementId::derive("placement of another domain", &[domain.bytes(), id.bytes()]);
        found.map.placement = id.uuid();
        found.token = Token::adopted(id);
        found.is_published = false;
    }
    found
}

/// Adds what is free of `found` to its map, which is created if necessary. A host that the state does not know of may
/// still read or write it.
pub(super) fn extend_map(state: &mut State, domain: DomainId, found: &RecordedPlacement) {
    let placement = PlacementId::from_uuid(found.map.placement);
    let empty = ExtentMap { placement, domain, slot: None, allocations: Vec::new(), reuse: Reuse::Last };
    let mut map = state.extent_maps.get(&placement).cloned().unwrap_or(empty);
    let pools = state.index.extents.pools.get(&domain);
    map.slot = map.slot.or(found.map.slot.filter(|slot| pools.is_some_and(|pools| pools.mark_slots.contains(*slot))));
    for volume in &found.map.volumes {
        if let Some(id) = extend_allocation(state, domain, &volume.allocation)
            && !map.allocations.contains(&id)
        {
            map.allocations.push(id);
        }
    }
    put_map(state, map);
}

/// Returns the id of the row, unless it would have no extent.
fn extend_allocation(state: &mut State, domain: DomainId, found: &Allocation) -> Option<Token> {
    let mut id = found.id;
    // Another cluster's token can be one that this cluster has issued for another domain, or will issue.
    if state.allocations.get(&id).map_or(is_future(state, id), |row| row.domain != domain) {
        id = Token::adopted(PlacementId::derive("allocation", &[domain.bytes(), id.to_string().as_bytes()]));
    }
    let known = state.allocations.get(&id).map(|row| row.allocation.clone());
    // Hosts may know an allocation of a mapped domain.
    if known.is_some() && !block::is_unmapped(state, domain) {
        return Some(id);
    }
    let mut pools = state.index.extents.pools.get(&domain)?.clone();
    let slot = if pools.volume_slots.contains(found.slot) { found.slot } else { NO_SLOT };
    let mut allocation = known.unwrap_or(Allocation { id, volume: found.volume, slot, runs: Vec::new() });
    for run in &found.runs {
        for free in pools.unowned(*run) {
            pools.take_extents(free);
            allocation.append(free);
        }
    }
    if allocation.runs.is_empty() {
        return None;
    }
    let is_unconfirmed = state.meta.feature_level >= LEVEL_11 && block::is_accepting(state, domain);
    put_allocation(state, DomainAllocation { domain, allocation, is_unconfirmed });
    Some(id)
}
