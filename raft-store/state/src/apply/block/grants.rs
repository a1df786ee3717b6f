//! Records what the hosts of each attempt are told about block domains, and frees space only after they have let go.
//!
//! ```text
//!            its worker reports the result
//! assigned ──────────────────────────────────────────────────▶ (no row)
//!    │ any other end                                              ▲
//!    ▼                                                            │
//!  closed ──── the worker answers the release, or is fenced ──────┘
//! ```

use super::allocator;
use super::allocator::Need;
use crate::apply::ApplyContext;
use crate::block;
use crate::plan::blueprint::QCOW2_FIXED_BYTES;
use crate::plan::blueprint::QCOW2_SHARE;
use crate::state::State;
use crate::state::extents::put_grant;
use crate::state::extents::put_map;
use crate::state::extents::remove_grant;
use crate::state::extents::remove_map;
use crate::tables::extents::ExtentMap;
use crate::tables::extents::Grant;
use crate::tables::extents::Reuse;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Report;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::WantedExtents;
use sdm_proto::failpoint;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::LayerSource;
use sdm_proto::order::Order;
use sdm_proto::order::Stream;
use sdm_proto::order::VolumeFormat;
use sdm_proto::order::VolumeSpec;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Allocates for the attempt that was assigned just now, and records what its order will tell its workers.
pub(in crate::apply) fn grant(state: &mut State, context: &mut ApplyContext, owner: Owner, attempt: &Attempt) {
    // A deleted domain has no row, and a new one has none yet.
    let (source, target) = state.domains_of(owner);
    let is_file = |domain| block::layout(state, domain).is_none();
    if source.or(target).is_some() && source.into_iter().chain(target).all(is_file) {
        return;
    }
    if let Owner::Deletion(id) = owner {
        drop_shared(state, id);
    }
    for worker in attempt.workers() {
        let Some((_, (mut order, stream))) = state.order_of(worker, owner, attempt) else { continue };
        let shortage = allocate(state, context, owner, &order, stream.as_ref());
        let writes =
            order.new_placement().is_some() || matches!(order, Order::ResizeVolume(_) | Order::MergeInPlace(_));
        let named: Vec<_> =
            order.placements_mut().into_iter().map(|(root, placement)| (root.domain, placement)).collect();
        let mut roots = order.domains();
        roots.dedup_by_key(|root| root.domain);
        for root in roots.into_iter().filter(|root| root.location.is_block()) {
            let own =
                named.iter().filter(|(domain, _)| *domain == root.domain).map(|(_, id)| PlacementId::from_uuid(*id));
            let is_target = root.domain == order.domain().domain;
            let grant = Grant {
                id: context.next_token(state),
                attempt: attempt.token,
                worker,
                domain: DomainId::from_uuid(root.domain),
                location: root.location.clone(),
                placements: own.clone().filter(|id| state.extent_maps.contains(id)).collect(),
                written: own.take(1).next().filter(|_| writes && is_target),
                shortage: shortage.clone().filter(|_| is_target),
                lease: attempt.lease,
                since_ms: state.meta.clock_ms,
            };
            put_grant(state, grant);
        }
    }
}

/// Gives the placement that the order builds its map. A shortage goes to the worker, which refuses the order as it
/// does on a full file system.
fn allocate(
    state: &mut State,
    context: &mut ApplyContext,
    owner: Owner,
    order: &Order,
    stream: Option<&Stream>,
) -> Option<Box<Refusal>> {
    let new = order.new_placement()?;
    let domain = DomainId::from_uuid(new.domain.domain);
    let layout = block::layout(state, domain)?;
    let checkpoint = state.work_of(owner).and_then(|work| work.checkpoint.as_ref());
    let earlier = checkpoint.map(|checkpoint| checkpoint.token.placement(state.cluster_id()));
    let need = |(index, spec): (usize, &VolumeSpec)| {
        let (linked, bytes) = layer(order, stream, index, spec);
        let from = linked.or(earlier);
        match from.and_then(|from| block::allocation_of(state, from, VolumeId::from_uuid(spec.volume))) {
            Some(allocation) => Need::Shared(allocation.id),
            None => Need::New { volume: spec.volume, extents: estimate(layout, spec, bytes) },
        }
    };
    let needs: Vec<Need> = new.volumes.iter().enumerate().map(need).collect();
    let bytes = allocator::allocate(state, context, (domain, PlacementId::from_uuid(new.placement)), &needs).err()?;
    shortage(state, domain, bytes)
}

fn shortage(state: &State, domain: DomainId, bytes: u64) -> Option<Box<Refusal>> {
    Some(Box::new(block::no_space(state, state.domains.get(&domain)?, bytes)))
}

/// The placement that shares this volume of the order's new placement, and otherwise the bytes that are copied into it.
fn layer(order: &Order, stream: Option<&Stream>, index: usize, spec: &VolumeSpec) -> (Option<PlacementId>, u64) {
    let Order::BuildChain(chain) = order else { return (None, spec.file_bytes) };
    let pulled = if let Some(Stream::Pull(source)) = stream { &source.volumes[..] } else { &[] };
    let mut sources = chain.source.iter().flat_map(|source| &source.volumes).chain(pulled);
    match chain.layers.get(index) {
        Some(LayerSource::Link) => {
            let source =
                chain.source.as_ref().filter(|source| source.at.domain.domain == chain.placement.domain.domain);
            (source.map(|source| PlacementId::from_uuid(source.at.placement)), spec.file_bytes)
        }
        Some(LayerSource::Bytes { volume }) => {
            (None, sources.find(|known| known.volume == *volume).map_or(0, |known| known.file_bytes))
        }
        Some(LayerSource::Flatten { volumes }) => {
            let held = sources.filter(|known| volumes.contains(&known.volume)).map(|known| known.allocated_bytes);
            (None, held.fold(0, u64::saturating_add).min(spec.virtual_bytes.unwrap_or(0)))
        }
        Some(LayerSource::Fresh) | None => (None, 0),
    }
}

/// The extents that a new volume starts with. It asks for more if it needs them.
fn estimate(layout: &BlockLayout, spec: &VolumeSpec, copied_bytes: u64) -> u32 {
    let is_full = spec.preallocated || spec.format == VolumeFormat::Raw;
    let held = copied_bytes.max(spec.virtual_bytes.filter(|_| is_full).unwrap_or(0));
    // A byte copy of a qcow2 file has its tables already.
    let tables = if spec.format == VolumeFormat::Qcow2 && held != spec.file_bytes {
        held / QCOW2_SHARE + QCOW2_FIXED_BYTES
    } else {
        0
    };
    layout.extents_for(held.saturating_add(tables)).max(1)
}

/// Leaves the allocations of garbage that other maps name to those maps. Its deletion then clears exactly the rest, and
/// of two deletions at the same time exactly one clears a volume that they shared.
fn drop_shared(state: &mut State, garbage: Token) {
    let placement = state.garbage.get(&garbage).and_then(|row| row.placement);
    let Some(mut map) = placement.and_then(|id| state.extent_maps.get(&id)).cloned() else { return };
    map.allocations.retain(|id| block::users(state, *id) == 1);
    put_map(state, map);
}

/// Frees the space of a placement whose owner records are cleared.
pub(in crate::apply) fn collected(state: &mut State, placement: PlacementId) {
    match state.extent_maps.get(&placement) {
        Some(map) if map.reuse == Reuse::Last => put_map(state, ExtentMap { reuse: Reuse::Retired, ..map.clone() }),
        _ => remove_map(state, placement),
    }
}

/// Whether a host may still read or write the placement.
pub(in crate::apply) fn is_granted(state: &State, placement: PlacementId) -> bool {
    block::grants_on(state, placement)
        .any(|grant| !(failpoint::skips("plant.early-reuse") && block::is_closed(state, grant)))
}

/// Whether the next attempt must wait before it takes over the extents of a checkpoint, because an earlier attempt may
/// still write them. Drops a checkpoint that cannot be used.
pub(in crate::apply) fn awaits_release(state: &mut State, owner: Owner) -> bool {
    let Some(checkpoint) = state.work_of(owner).and_then(|work| work.checkpoint.as_ref()) else { return false };
    let Some(domain) = state.domains_of(owner).1.filter(|id| block::layout(state, *id).is_some()) else { return false };
    let is_kept = state.garbage_made_by(checkpoint.token).is_some_and(|garbage| !garbage.is_deletion_assigned());
    // Every attempt that took over these extents ran on this worker.
    let is_known = block::closed_grants(state, checkpoint.worker).any(|grant| grant.domain == domain);
    if is_kept && (!is_known || checkpoint.awaited_until_ms > 0) {
        return is_known;
    }
    state.drop_checkpoint(owner);
    false
}

/// Applies what a report of the attempt's own worker says about its extents.
pub(in crate::apply) fn reported(state: &mut State, attempt: &Attempt, report: &Report) {
    for grant in block::grants_of(state, attempt.token, attempt.worker).cloned().collect::<Vec<_>>() {
        if let Report::Checkpoint { wanted, .. } = report {
            wanted.iter().for_each(|wanted| supply(state, grant.id, *wanted));
        }
        // After any other end, a process or a failed write may be left.
        if report.is_result() {
            remove_grant(state, &grant);
        }
        if let (Report::Done { volumes, .. }, Some(written)) = (report, grant.written) {
            for result in volumes {
                if let Some(id) = block::allocation_of(state, written, result.volume).map(|allocation| allocation.id) {
                    allocator::trim(state, id, result.allocated_bytes.max(result.file_size));
                }
            }
        }
    }
}

fn supply(state: &mut State, grant: Token, wanted: WantedExtents) {
    let Some(grant) = state.grants.get(&grant).filter(|grant| grant.shortage.is_none()).cloned() else { return };
    let written = grant.written.and_then(|id| state.extent_maps.get(&id));
    if written.is_some_and(|map| map.allocations.contains(&wanted.allocation))
        && let Err(bytes) = allocator::grow(state, wanted.allocation, wanted.bytes)
    {
        let shortage = shortage(state, grant.domain, bytes);
        put_grant(state, Grant { shortage, ..grant });
    }
}

/// Applies the answer to a release. Returns false if the token is not that of a release on this worker.
pub(in crate::apply) fn released(
    state: &mut State,
    context: &mut ApplyContext,
    worker: WorkerId,
    token: Token,
    report: &Report,
) -> bool {
    let grant = state.grants.get(&token).filter(|grant| grant.worker == worker && block::is_closed(state, grant));
    let Some(grant) = grant.cloned() else { return false };
    if report.is_final() {
        remove_grant(state, &grant);
        context.workers_changed = true;
    }
    // A worker answers a token once, so a release that was stopped is sent again under a new one.
    if report.is_final() && !report.is_result() {
        let id = context.next_token(state);
        put_grant(state, Grant { id, ..grant });
    }
    true
}

/// Ends the closed grants of a host that can no longer write under them.
pub(in crate::apply) fn fence(state: &mut State, worker: WorkerId, is_fenced: impl Fn(&State, &Grant) -> bool) {
    let fenced: Vec<Grant> =
        block::closed_grants(state, worker).filter(|grant| is_fenced(state, grant)).cloned().collect();
    for grant in fenced {
        remove_grant(state, &grant);
        for placement in &grant.placements {
            if let Some(map) = state.extent_maps.get(placement).filter(|map| map.reuse == Reuse::AtOnce).cloned() {
                put_map(state, ExtentMap { reuse: Reuse::Last, ..map });
            }
        }
    }
}
