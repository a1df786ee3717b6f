//! Discards the free extents of a block domain in batches, and records that its array is full (docs/adr/0039).
//!
//! A discard is a write. So each attempt holds its batch as a map, like the placement of a copy, and the batch of a
//! closed attempt is garbage that waits for its host.

use super::grants;
use crate::apply::ApplyContext;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::extents::put_allocation;
use crate::state::extents::put_map;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reuse;
use crate::tables::txn::DiscardProgress;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Report;
use sdm_proto::block::Allocation;
use sdm_proto::block::Disposal;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use std::ops::Range;

/// A batch takes at most one in this many of the free extents, so that it does not starve other work.
const BATCH_SHARE: u32 = 8;

/// Limits the space that a lost host blocks, and the work that a retry repeats.
const BATCH_EXTENTS_MAX: u32 = 1024;

fn change_domain(state: &mut State, id: DomainId, change: impl FnOnce(&mut BlockDomain)) {
    let Some(mut domain) = state.domains.get(&id).cloned() else { return };
    let Some(block) = &mut domain.block else { return };
    change(block);
    state.put_domain(domain);
}

pub(in crate::apply) fn set_disposal(state: &mut State, id: DomainId, discards: Option<bool>, erases: Option<bool>) {
    let old = block::disposal(state, id);
    let new = Disposal { discards: discards.unwrap_or(old.discards), erases: erases.unwrap_or(old.erases) };
    change_domain(state, id, |block| block.disposal = Some(new));
}

pub(in crate::apply) fn start_batch(
    state: &mut State,
    context: &mut ApplyContext,
    txn: Txn,
    progress: DiscardProgress,
) {
    state.start_stage(context, Txn { progress: Progress::Discard(progress), ..txn });
}

/// Gives the attempt of a discard its map: the free extents before the next retired map, or else that map. It gets no
/// map if nothing is left.
pub(super) fn take_batch(state: &mut State, context: &mut ApplyContext, owner: Owner, attempt: Token) {
    let Some(txn) = state.owning_txn(owner) else { return };
    let Spec::Domain(DomainChange::Discard { domain }) = txn.spec else { return };
    let start = txn.discard().unwrap_or_default().next_extent;
    let placement = attempt.placement(state.cluster_id());
    let retired = next_retired(state, domain, start);
    let end = retired.map_or(u32::MAX, |(first, _)| first);
    let runs = free_runs(state, domain, start..end);
    if !runs.is_empty() {
        let id = context.next_token(state);
        let allocation = Allocation { id, volume: placement.uuid(), slot: NO_SLOT, runs };
        put_allocation(state, DomainAllocation::new(domain, allocation));
        put_map(state, ExtentMap { placement, domain, slot: None, allocations: vec![id], reuse: Reuse::AtOnce });
    } else if let Some((_, retired)) = retired {
        take_retired(state, context, retired, placement);
    }
}

fn free_runs(state: &State, domain: DomainId, range: Range<u32>) -> Vec<ExtentRange> {
    let mut runs = Vec::new();
    let Some(pools) = state.index.extents.pools.get(&domain) else { return runs };
    let mut left = (pools.extents.free() / BATCH_SHARE).clamp(1, BATCH_EXTENTS_MAX);
    for free in pools.extents.within(ExtentRange { first: range.start, count: range.end - range.start }) {
        let count = free.count.min(left);
        if count == 0 {
            break;
        }
        runs.push(ExtentRange { count, ..free });
        left -= count;
    }
    runs
}

/// The position of a retired map in the order of the batches.
fn first_extent(state: &State, map: &ExtentMap) -> Option<u32> {
    block::allocations(state, map).flat_map(Allocation::extents).next()
}

/// The first retired map from this extent on that an order can carry.
fn next_retired(state: &State, domain: DomainId, start: u32) -> Option<(u32, PlacementId)> {
    let maps = state.index.extents.retired.get(domain).filter_map(|id| state.extent_maps.get(&id));
    let fitting = maps.filter(|map| block::allocations(state, map).all(|own| own.runs.len() <= RANGES_MAX));
    let positions = fitting.filter_map(|map| Some((first_extent(state, map)?, map.placement)));
    positions.filter(|(first, _)| *first >= start).min()
}

/// Gives a retired map to the placement. It is retired again afterwards, so its space is still reused last.
fn take_retired(state: &mut State, context: &mut ApplyContext, retired: PlacementId, placement: PlacementId) {
    let Some(map) = state.extent_maps.get(&retired).cloned() else { return };
    let former: Vec<Allocation> = block::allocations(state, &map).cloned().collect();
    retire(state, Retired::Map(retired), Proof::Gone);
    let mut allocations = Vec::new();
    for allocation in former {
        // An array may have restored the deleted volume, whose records must then count as another owner's.
        let allocation = Allocation { id: context.next_token(state), volume: placement.uuid(), ..allocation };
        allocations.push(allocation.id);
        put_allocation(state, DomainAllocation::new(map.domain, allocation));
    }
    put_map(state, ExtentMap { placement, allocations, reuse: Reuse::Last, ..map });
}

/// Where the batch after this one begins.
fn end_of_batch(state: &State, map: &ExtentMap) -> Option<u32> {
    match map.reuse {
        Reuse::AtOnce => Some(block::allocations(state, map).next()?.runs.last()?.end()),
        Reuse::Last | Reuse::Retired => first_extent(state, map)?.checked_add(1),
    }
}

/// Frees the batch, and starts the next one. An attempt without a batch commits the transaction.
pub(in crate::apply) fn finish_batch(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    (domain, attempt): (DomainId, &Attempt),
    bytes: u64,
) {
    let placement = attempt.token.placement(state.cluster_id());
    let end = state.extent_maps.get(&placement).and_then(|map| end_of_batch(state, map));
    let discarded_bytes = txn.discard().unwrap_or_default().discarded_bytes.saturating_add(bytes);
    grants::collected(state, placement);
    if let Some(next_extent) = end {
        return start_batch(state, context, txn, DiscardProgress { next_extent, discarded_bytes });
    }
    end_array_warning(state, domain, txn.began_ms);
    if let Some(step) = &mut txn.step {
        step.attempt = None;
    }
    state.note(&mut txn, format!("committed: {discarded_bytes} bytes are discarded"));
    let outcome = Outcome { domain: Some(domain), bytes: discarded_bytes, ..Outcome::default() };
    state.end(context, txn, Phase::Committed(outcome));
}

/// Records what a report says about the array. A worker that lacks no extents and still has no space has met a full array.
pub(super) fn follow_array(state: &mut State, grant: &Grant, attempt: &Attempt, report: &Report) {
    let Some((owner, _)) = state.attempt(attempt.token) else { return };
    let writes = grant.written.is_some() || matches!(owner, Owner::Deletion(_));
    // QEMU reports the end of a thin volume like a full array.
    if state.meta.feature_level < LEVEL_10 || !writes || state.needs_result(owner) {
        return;
    }
    let lacks_space = matches!(report, Report::Refused(refusal) if refusal.reason == Reason::NoSpace);
    if lacks_space && grant.shortage.is_none() {
        let now_ms = state.meta.clock_ms;
        change_domain(state, grant.domain, |block| block.array_full_ms = Some(now_ms));
    } else if report.is_result() && matches!(owner, Owner::Job(_)) {
        end_array_warning(state, grant.domain, attempt.assigned_ms);
    }
}

/// Work that began before the array refused a write says nothing about the array's space now.
fn end_array_warning(state: &mut State, domain: DomainId, began_ms: u64) {
    let full_ms = state.domains.get(&domain).and_then(|row| row.block.as_ref()?.array_full_ms);
    if full_ms.is_some_and(|full_ms| full_ms < began_ms) {
        change_domain(state, domain, |block| block.array_full_ms = None);
    }
}
