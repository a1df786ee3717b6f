//! Takes a block domain through the acceptance of changed LUNs (docs/adr/0040).
//!
//! ```text
//! transaction:  unmap ──▶ the hosts release their grants ──▶ a worker relabels the LUNs
//! reconcile:    drop the maps ──▶ read the maps ──▶ adopt the disks ──▶ mapped
//! ```

use super::former_maps;
use super::grants;
use super::keys;
use super::luns::change_row;
use crate::apply::ApplyContext;
use crate::apply::domain::sanlock;
use crate::apply::gc::proofs;
use crate::apply::retirement::Retired;
use crate::apply::retirement::hold;
use crate::apply::retirement::retire;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::shared_storage::block;
use crate::shared_storage::luns;
use crate::state::State;
use crate::state::extents::put_allocation;
use crate::state::extents::remove_grant;
use crate::state::runs::forget_saves;
use crate::tables::catalog::Domain;
use crate::tables::catalog::IllegalReason;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::reply::Reply;
use crate::tables::shared_storage::extents::Acceptance;
use crate::tables::shared_storage::extents::AcceptanceStage;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::Suspicion;
use crate::tables::txn::domain_spec::AcceptDomain;
use sdm_proto::block::LayoutResult;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;

pub(in crate::apply) fn mark_outdated(
    state: &mut State,
    context: &mut ApplyContext,
    id: DomainId,
    evidence: &Text,
    suspicion: Suspicion,
) -> Result<Reply, Refusal> {
    block::refuse_unmapped(state, id)?;
    change_row(state, id, |block| {
        block.outdated = Some(evidence.clone());
        block.suspicion = suspicion;
    });
    proofs::void_moves_into(state, context, id);
    Ok(Reply::Done)
}

/// Unmaps a domain of the catalog. An abort does not undo this, because the transaction drops the pending seals.
pub(in crate::apply) fn begin(state: &mut State, context: &mut ApplyContext, accept: &AcceptDomain) {
    let id = accept.domain;
    let Some(domain) = state.domains.get(&id).cloned() else { return };
    let stage = match block::acceptance(state, id).map(|earlier| earlier.stage) {
        Some(aborted @ AcceptanceStage::Relabeling { .. }) => aborted,
        Some(AcceptanceStage::Forgetting | AcceptanceStage::Reading | AcceptanceStage::Done) | None => {
            AcceptanceStage::Relabeling { sanlock: domain.sanlock }
        }
    };
    let is_proven = |block: &BlockDomain| block.outdated.is_some() && block.suspicion == Suspicion::Restored;
    let is_repeated = block::is_accepting(state, id) && block::follows_restore(state, id);
    let follows_restore =
        state.meta.feature_level >= LEVEL_11 && (is_repeated || domain.block.as_deref().is_some_and(is_proven));
    sanlock::disable(state, context, Domain { location: accept.location(), adopted_epoch: None, ..domain });
    let acceptance = Some(Acceptance { token: context.next_token(state), stage, follows_restore });
    change_row(state, id, |block| {
        block.layout.luns.clone_from(&accept.found.luns);
        block.is_mapped = false;
        block.acceptance = acceptance;
        block.clear_outdated();
        block.array_full_ms = None;
        block.draining.clear();
        block.missing.clear();
    });
    state.remove_domain_reports(id);
    proofs::void_moves_into(state, context, id);
    for grant in grants::grants_in(state, id) {
        if luns::is_fenced(state, &grant) {
            remove_grant(state, &grant);
        }
    }
    grants::release_without_luns(state, context, id);
}

/// Refuses while a host may use an old map, or is in the old lockspace.
pub(super) fn require_released(state: &State, id: DomainId) -> Result<(), Refusal> {
    let granted = state.grants.values().find(|grant| grant.domain == id).map(|grant| grant.worker);
    let joined = state.workers.values().find(|row| row.joined(id).is_some()).map(|row| row.identity.id);
    let Some(worker) = granted.or(joined) else { return Ok(()) };
    let message = format!("worker {} may still use the domain's former LUNs", state.worker_label(worker));
    let hint = format!("{}; then repeat `sdm domain accept`", block::release_hint(state, worker));
    Err(Refusal::new(Class::Precondition, Reason::FenceRequired, message).hint(hint))
}

/// Records that the LUNs are relabeled. A domain of the catalog gets their layout when its old maps are gone.
pub(super) fn commit(
    state: &mut State,
    context: &mut ApplyContext,
    txn: TxnId,
    accept: &AcceptDomain,
    result: &LayoutResult,
) {
    let id = accept.domain;
    let mut domain = state.domains.get(&id).cloned().unwrap_or_else(|| Domain {
        block: Some(Box::new(BlockDomain::new(result.layout.clone()))),
        sanlock: if result.has_sanlock { accept.sanlock } else { None },
        ..Domain::new(id, accept.name.clone(), accept.location(), txn, state.meta.clock_ms)
    });
    if let Some(Acceptance { stage: AcceptanceStage::Relabeling { sanlock }, .. }) = block::acceptance(state, id) {
        domain.sanlock = sanlock;
    }
    domain.adopted_epoch = Some(state.meta.epoch);
    state.put_domain(domain);
    let token = context.next_token(state);
    let follows_restore = block::follows_restore(state, id);
    change_row(state, id, |block| {
        block.is_mapped = false;
        block.acceptance = Some(Acceptance { token, stage: AcceptanceStage::Forgetting, follows_restore });
    });
    sanlock::give_host_ids(state);
    keys::renew_all(state, context, id, 0);
}

/// Refuses what a member has read from the LUNs before the domain's last acceptance.
pub(in crate::apply) fn require_current(state: &State, id: DomainId, token: Option<Token>) -> Result<(), Refusal> {
    if block::acceptance(state, id).map(|acceptance| acceptance.token) == token {
        return Ok(());
    }
    let message = "another `sdm domain accept` began while the LUNs were read";
    Err(Refusal::new(Class::Aborted, Reason::DomainUnmapped, message).hint("wait for that command"))
}

/// Old and new maps must not mix.
pub(super) fn require_no_old_maps(state: &State, id: DomainId) -> Result<(), Refusal> {
    match block::acceptance(state, id).map(|acceptance| acceptance.stage) {
        Some(AcceptanceStage::Relabeling { .. } | AcceptanceStage::Forgetting) => block::refuse_unmapped(state, id),
        Some(AcceptanceStage::Reading | AcceptanceStage::Done) | None => Ok(()),
    }
}

fn set_stage(state: &mut State, id: DomainId, stage: AcceptanceStage) {
    change_row(state, id, |block| block.acceptance = block.acceptance.map(|known| Acceptance { stage, ..known }));
}

/// Runs when a disk gets a placement that the catalog did not have.
pub(in crate::apply) fn note_restore(state: &mut State, id: DomainId) {
    if state.meta.feature_level >= LEVEL_11 && block::is_accepting(state, id) {
        let noted = |known| Acceptance { follows_restore: true, ..known };
        change_row(state, id, |block| block.acceptance = block.acceptance.map(noted));
    }
}

/// Drops one batch of maps and of garbage. What was garbage may be the only placement of a disk on the accepted LUNs.
pub(in crate::apply) fn forget(state: &mut State, context: &mut ApplyContext, id: DomainId) -> Result<Reply, Refusal> {
    if block::acceptance(state, id).is_none_or(|acceptance| acceptance.stage != AcceptanceStage::Forgetting) {
        return require_no_old_maps(state, id).map(|()| Reply::Done);
    }
    let keeps_evidence = state.meta.feature_level >= LEVEL_11;
    let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX).max(1);
    let garbage = state.garbage_in(id).filter(|row| !is_needed(state, row, Threat::Acceptance));
    let garbage: Vec<Garbage> = garbage.take(most).cloned().collect();
    let index = &state.index.extents;
    let mut placements: Vec<_> = index.maps.get(id).chain(index.retired.get(id)).take(most).collect();
    if garbage.is_empty() && placements.is_empty() {
        set_stage(state, id, AcceptanceStage::Reading);
    }
    // The maps that are left after the garbage are those whose extents may hold data that somebody wants.
    if keeps_evidence && !garbage.is_empty() {
        placements = garbage.iter().filter(|row| row.held.is_none()).filter_map(|row| row.placement).collect();
    } else if keeps_evidence {
        former_maps::store(state, context, id, &placements);
    }
    for row in garbage {
        state.remove_garbage(row.id);
    }
    for placement in placements {
        forget_data(state, placement);
        retire(state, Retired::Map(placement), Proof::Gone);
    }
    Ok(Reply::Done)
}

/// Drops what the catalog knows of the placement's data, but not the checksums and the damage of its volumes.
fn forget_data(state: &mut State, placement: PlacementId) {
    let id = state.placements.get(&placement).and_then(|row| state.disks.get(&row.disk)).map(|disk| disk.id);
    let allocations = state.extent_maps.get(&placement).into_iter().flat_map(|map| block::allocations(state, map));
    let volumes = allocations.filter_map(|allocation| state.volumes.get(&VolumeId::from_uuid(allocation.volume)));
    for row in volumes.filter(|row| row.has_known_data()).cloned().collect::<Vec<_>>() {
        let is_kept = state.meta.feature_level >= LEVEL_11;
        state.put_volume(if is_kept { row.without_assurances() } else { row.without_checksums() });
    }
    if let Some(id) = id {
        // The saved memory of a VM has caches of newer data.
        forget_saves(state, id);
        state.set_lost_copy(id, false);
    }
}

/// Runs when the domain is mapped. The trash is held, because the operator may have restored the LUNs to get it back.
pub(super) fn finish(state: &mut State, id: DomainId) {
    if !block::is_accepting(state, id) {
        return;
    }
    set_stage(state, id, AcceptanceStage::Done);
    for row in state.garbage_in(id).filter(|row| row.trash.is_some()).cloned().collect::<Vec<_>>() {
        let lost = row.trash.as_ref().filter(|trash| !state.extent_maps.contains(&trash.placement.id));
        if let Some(leaf) = lost.and_then(|trash| state.volumes.get(trash.disk.volumes.last()?)).cloned() {
            state.put_legality(leaf, false, "", IllegalReason::Missing);
        }
        hold(state, row.id, &Doubt::TrashOfAcceptedLuns);
    }
}

/// Records that a reading has found the placement's copy of the volume equal to its checksum.
pub(in crate::apply) fn confirm(state: &mut State, placement: PlacementId, volume: VolumeId) {
    let id = block::allocation_of(state, placement, volume).map(|allocation| allocation.id);
    if let Some(row) = id.and_then(|id| state.allocations.get(&id)).filter(|row| row.is_unconfirmed).cloned() {
        put_allocation(state, DomainAllocation { is_unconfirmed: false, ..row });
    }
}
