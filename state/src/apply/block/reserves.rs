//! Fills and frees the reserves of hosts, and moves their extents to the volumes that hosts have extended.

use super::allocator;
use crate::plan::shared_storage::block_guests;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::extents::put_allocation;
use crate::state::extents::put_reserve;
use crate::state::extents::remove_reserve;
use crate::tables::shared_storage::extents::Reserve;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::guests::ReserveReport;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;

/// A host with many growing volumes gets up to this many times the setting.
const TARGET_FACTOR_MAX: u32 = 4;

fn put_changed(state: &mut State, reserve: Reserve) {
    let revision = Token { epoch: state.meta.epoch, index: state.meta.applied_index, ordinal: 0 };
    state.index.extents.changed_reserves.insert((reserve.domain, reserve.worker));
    put_reserve(state, Reserve { revision, ..reserve });
}

/// Moves a run from the reserve to the end of an allocation, if the reserve has it.
pub(super) fn extend(state: &mut State, key: (DomainId, WorkerId), allocation: Token, run: ExtentRange) -> bool {
    let reserve = state.reserves.get(&key).filter(|reserve| reserve.extents.contains(run)).cloned();
    let Some((mut reserve, mut row)) = reserve.zip(state.allocations.get(&allocation).cloned()) else { return false };
    reserve.extents.remove(run);
    row.allocation.append(run);
    put_changed(state, reserve);
    put_allocation(state, row);
    true
}

/// Applies a host's report of its reserve, and skips what is applied already. The extensions of a closed grant are left
/// to its seal, whose order already has the allocation.
pub(in crate::apply) fn reported(state: &mut State, worker: WorkerId, report: &ReserveReport) {
    let key = (report.domain, worker);
    if let Some(mut reserve) = state.reserves.get(&key).filter(|row| row.revision == report.revision).cloned()
        && !report.returned.runs().is_empty()
    {
        let own = reserve.extents.runs().iter().flat_map(|run| run.extents());
        let retired: Vec<u32> = own
            .filter(|extent| reserve.is_reused_last && report.returned.contains(ExtentRange::one(*extent)))
            .collect();
        for run in report.returned.runs() {
            reserve.extents.remove(*run);
        }
        put_changed(state, reserve);
        allocator::put_retired_map(state, report.domain, retired.into_iter());
    }
    for extension in &report.extensions {
        let is_allowed = block::grants_of(state, extension.grant, worker).any(|grant| {
            grant.is_open_for_guest() && grant.growth().is_some_and(|growth| growth.allocation == extension.allocation)
        });
        let count = state.allocations.get(&extension.allocation).map(|row| row.allocation.extent_count());
        if is_allowed && count == Some(extension.position) {
            extend(state, key, extension.allocation, extension.run);
        }
    }
}

/// Runs at the end of each entry. `has_space_changed` says whether extents may have become free.
pub(in crate::apply) fn follow_growths(state: &mut State, has_space_changed: bool) {
    let changed = std::mem::take(&mut state.index.extents.changed_reserves);
    for key in &changed {
        set_target(state, *key);
    }
    if has_space_changed || !changed.is_empty() {
        let is_low = |row: &&Reserve| row.extents.count() < row.owed.saturating_add(row.target.div_ceil(2));
        for reserve in state.reserves.values().filter(is_low).cloned().collect::<Vec<_>>() {
            refill(state, reserve);
        }
    }
    state.index.extents.changed_reserves.clear();
}

/// Computes how many extents a reserve should have, or removes the reserve if no grant needs it.
fn set_target(state: &mut State, key @ (domain, worker): (DomainId, WorkerId)) {
    let growths: Vec<_> =
        block_guests::growths_of(state, key).filter_map(|grant| grant.guest?.growth.zip(grant.guest)).collect();
    let new = Reserve {
        domain,
        worker,
        extents: ExtentSet::default(),
        revision: Token::default(),
        target: 0,
        owed: 0,
        is_reused_last: false,
    };
    let reserve = state.reserves.get(&key).cloned().unwrap_or(new);
    // Each seal has cleared the records that its volume left here, and the host takes extents only for an open grant.
    if growths.is_empty() {
        remove_reserve(state, key);
        if reserve.is_reused_last && state.domains.contains(&domain) {
            allocator::put_retired_map(state, domain, reserve.extents.runs().iter().flat_map(|run| run.extents()));
        }
        return;
    }
    let mut growing = 0_u32;
    let mut owed = 0_u32;
    for (growth, _) in growths.iter().filter(|(_, guest)| guest.is_open) {
        let count = state.allocations.get(&growth.allocation).map_or(0, |row| row.allocation.extent_count());
        growing += 1;
        owed = owed.saturating_add(growth.min_extents.saturating_sub(count));
    }
    let least = state.meta.settings.thin_reserve;
    let per_volume = state.meta.settings.thin_headroom.saturating_mul(2);
    let target = growing.saturating_mul(per_volume).clamp(least, least.saturating_mul(TARGET_FACTOR_MAX));
    let is_fenced = block_guests::is_withheld(state, &reserve);
    let is_reused_last = reserve.is_reused_last || is_fenced;
    put_reserve(state, Reserve { target: if growing > 0 { target } else { 0 }, owed, is_reused_last, ..reserve });
}

fn refill(state: &mut State, mut reserve: Reserve) {
    let count = reserve.extents.count();
    let target = block_guests::fair_target(state, &reserve);
    if count >= reserve.owed.saturating_add(target.div_ceil(2)) {
        return;
    }
    let runs = allocator::choose(state, reserve.domain, reserve.owed.saturating_add(target) - count);
    if !runs.is_empty() {
        for run in runs {
            reserve.extents.insert(run);
        }
        put_changed(state, reserve);
    }
}
