//! Checks that each extent and slot of a block domain has at most one owner, and that no row is lost or freed early.

use crate::plan::shared_storage::block_guests;
use crate::shared_storage::block;
use crate::shared_storage::copies;
use crate::state::State;
use crate::tables::shared_storage::extents::Reuse;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::NO_SLOT;
use sdm_proto::ids::DomainId;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    owners_are_unique(state, violations);
    maps_are_named(state, violations);
    allocations_are_named(state, violations);
    grants_are_complete(state, violations);
    attachments_have_grants(state, violations);
    volumes_have_extents(state, violations);
}

fn is_active_block_domain(state: &State, domain: DomainId) -> bool {
    state.domains.get(&domain).is_some_and(|row| row.block.is_some() && !row.state.is_hidden())
}

fn maps_are_named(state: &State, violations: &mut Vec<String>) {
    if state.extent_maps.is_empty() {
        return;
    }
    let mut named: BTreeSet<_> = state.index.attempts.keys().map(|token| token.placement(state.cluster_id())).collect();
    let open = state.index.open_txns.iter().filter_map(|id| state.txns.get(id));
    named.extend(open.flat_map(|txn| &txn.built).map(|built| built.placement));
    named.extend(state.garbage.values().filter_map(|garbage| garbage.placement));
    for map in state.extent_maps.values() {
        let id = map.placement;
        let domain = state.domains.get(&map.domain);
        let is_named = named.contains(&id) || state.placements.contains(&id);
        // A restored cluster keeps the placements that its backup does not know.
        let may_be_unnamed = state.meta.restored.is_some()
            || block::acceptance(state, map.domain).is_some()
            || domain.is_some_and(|row| row.state.is_hidden());
        let is_wrong = if map.reuse == Reuse::Retired { is_named } else { !is_named && !may_be_unnamed };
        if is_wrong {
            violations.push(format!(
                "map {id} is {:?}, and named by a placement, garbage or an attempt: {is_named}",
                map.reuse
            ));
        }
        if map.reuse == Reuse::Retired && map.allocations.iter().any(|own| block::users(state, *own) > 1) {
            violations.push(format!("map {id} is retired, but shares an allocation"));
        }
        if map.allocations.iter().any(|own| state.allocations.get(own).is_none_or(|row| row.domain != map.domain)) {
            violations.push(format!("map {id} names an allocation that its domain does not have"));
        }
    }
}

fn allocations_are_named(state: &State, violations: &mut Vec<String>) {
    for (id, _) in state.allocations.iter().filter(|(id, _)| block::users(state, **id) == 0) {
        violations.push(format!("no map names allocation {id}"));
    }
}

/// The maps, the reserve and the worker that a grant names must exist.
fn grants_are_complete(state: &State, violations: &mut Vec<String>) {
    for grant in state.grants.values() {
        let is_freed = |id| state.extent_maps.get(id).is_none_or(|map| map.reuse == Reuse::Retired);
        if is_active_block_domain(state, grant.domain) && grant.placements.iter().any(is_freed) {
            violations.push(format!("extents were freed while attempt {} may still use them", grant.attempt));
        }
        if grant.growth().is_some_and(|growth| !state.reserves.contains(&(grant.domain, growth.host))) {
            violations.push(format!("the host of grant {} has no reserve", grant.id));
        }
        if !state.workers.contains(&grant.worker) {
            violations.push(format!("the worker of grant {} is unknown", grant.id));
        }
    }
}

fn attachments_have_grants(state: &State, violations: &mut Vec<String>) {
    for attachment in state.attachments.values() {
        for used in block_guests::used_volumes(state, attachment.disk) {
            let mut grants = block::grants_on(state, used.placement);
            let has_grant = grants.any(|grant| grant.worker == attachment.worker && grant.is_open_for_guest());
            if !has_grant {
                violations
                    .push(format!("attachment {} has no grant for placement {}", attachment.token, used.placement));
            }
        }
    }
}

fn volumes_have_extents(state: &State, violations: &mut Vec<String>) {
    // After a restore, the LUN may lack what the catalog names.
    if state.meta.restored.is_some() {
        return;
    }
    for placement in state.placements.values().filter(|row| is_active_block_domain(state, row.domain)) {
        if block::is_accepting(state, placement.domain) {
            continue;
        }
        // The LUN may also lack volumes of an illegal disk, which oVirt changed while its domain was detached.
        let Some(disk) = state.disks.get(&placement.disk).filter(|disk| state.is_legal(disk)) else { continue };
        if copies::is_lost_template(state, disk) {
            continue;
        }
        for volume in disk.volumes.iter().filter_map(|id| state.volumes.get(id)) {
            let allocation = block::allocation_of(state, placement.id, volume.id);
            let bytes = allocation
                .zip(block::layout(state, placement.domain))
                .map(|(own, layout)| layout.bytes_of(own.extent_count()));
            if bytes.is_none_or(|bytes| bytes == 0) {
                violations.push(format!("volume {} has no extents in placement {}", volume.id, placement.id));
            }
        }
    }
}

fn owners_are_unique(state: &State, violations: &mut Vec<String>) {
    let mut owned = BTreeMap::<_, Vec<ExtentRange>>::new();
    for row in state.allocations.values() {
        owned.entry((row.domain, "extent")).or_default().extend(&row.allocation.runs);
        let slot = Some(row.allocation.slot).filter(|slot| *slot != NO_SLOT);
        owned.entry((row.domain, "volume slot")).or_default().extend(slot.map(ExtentRange::one));
    }
    for reserve in state.reserves.values() {
        owned.entry((reserve.domain, "extent")).or_default().extend(reserve.extents.runs());
    }
    for map in state.extent_maps.values() {
        owned.entry((map.domain, "mark slot")).or_default().extend(map.slot.map(ExtentRange::one));
    }
    for ((domain, pool), mut runs) in owned {
        runs.sort_unstable();
        if let Some(pair) = runs.windows(2).find(|pair| pair[0].end() > pair[1].first) {
            violations.push(format!("{pool} {} of domain {domain} has two owners", pair[1].first));
        }
        let size = block::layout(state, domain).map_or(0, |layout| match pool {
            "extent" => layout.extents,
            "volume slot" => layout.volume_slots,
            _ => layout.mark_slots,
        });
        if runs.last().is_some_and(|last| last.end() > size) {
            violations.push(format!("domain {domain} has {size} {pool}s, and one beyond them is owned"));
        }
    }
}
