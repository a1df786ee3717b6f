//! Checks that each extent and slot of a block domain has at most one owner, and that no row is lost or freed early.

use crate::block;
use crate::block_guests;
use crate::state::State;
use crate::tables::extents::Reuse;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::Run;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    owners_are_unique(state, violations);
    let attempts = state.index.attempts.keys().filter(|_| !state.extent_maps.is_empty());
    let mut named: BTreeSet<_> = attempts.map(|token| token.placement(state.cluster_id())).collect();
    let open = state.index.open_txns.iter().filter_map(|id| state.txns.get(id));
    named.extend(open.flat_map(|txn| &txn.built).map(|built| built.placement));
    named.extend(state.garbage.values().filter_map(|garbage| garbage.placement));
    for map in state.extent_maps.values() {
        let (id, domain) = (map.placement, state.domains.get(&map.domain));
        let is_named = named.contains(&id) || state.placements.contains(&id);
        // A restored cluster keeps the placements that its backup does not know.
        let may_be_unnamed = state.meta.restored.is_some() || domain.is_some_and(|row| row.state.is_hidden());
        if if map.reuse == Reuse::Retired { is_named } else { !is_named && !may_be_unnamed } {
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
    for (id, _) in state.allocations.iter().filter(|(id, _)| block::users(state, **id) == 0) {
        violations.push(format!("no map names allocation {id}"));
    }
    let is_active =
        |domain| state.domains.get(&domain).is_some_and(|row| row.block.is_some() && !row.state.is_hidden());
    for grant in state.grants.values() {
        let is_freed = |id| state.extent_maps.get(id).is_none_or(|map| map.reuse == Reuse::Retired);
        if is_active(grant.domain) && grant.placements.iter().any(is_freed) {
            violations.push(format!("extents were freed while attempt {} may still use them", grant.attempt));
        }
        if grant.growth().is_some_and(|growth| !state.reserves.contains(&(grant.domain, growth.host))) {
            violations.push(format!("the host of grant {} has no reserve", grant.id));
        }
        if !state.workers.contains(&grant.worker) {
            violations.push(format!("the worker of grant {} is unknown", grant.id));
        }
    }
    for attachment in state.attachments.values() {
        for used in block_guests::used_volumes(state, attachment.disk) {
            if !block::grants_on(state, used.placement)
                .any(|grant| grant.worker == attachment.worker && grant.is_open_for_guest())
            {
                violations
                    .push(format!("attachment {} has no grant for placement {}", attachment.token, used.placement));
            }
        }
    }
    // After a restore, the LUN may lack what the catalog names.
    for placement in state.placements.values().filter(|row| state.meta.restored.is_none() && is_active(row.domain)) {
        // So may that of a disk which oVirt changed while its domain was detached.
        let volumes = state
            .disks
            .get(&placement.disk)
            .filter(|disk| state.is_legal(disk))
            .into_iter()
            .flat_map(|disk| &disk.volumes);
        for volume in volumes.filter_map(|id| state.volumes.get(id)) {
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
    let mut owned = BTreeMap::<_, Vec<Run>>::new();
    for row in state.allocations.values() {
        owned.entry((row.domain, "extent")).or_default().extend(&row.allocation.runs);
        let slot = Some(row.allocation.slot).filter(|slot| *slot != NO_SLOT);
        owned.entry((row.domain, "volume slot")).or_default().extend(slot.map(Run::one));
    }
    for reserve in state.reserves.values() {
        owned.entry((reserve.domain, "extent")).or_default().extend(reserve.extents.runs());
    }
    for map in state.extent_maps.values() {
        owned.entry((map.domain, "mark slot")).or_default().extend(map.slot.map(Run::one));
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
