//! Commits the creation, the growth and the repair of a block domain, and removes its rows.

use super::acceptance;
use super::grants::RELEASE_WAIT_MS;
use super::keys;
use super::trust;
use crate::apply::ApplyContext;
use crate::apply::domain::sanlock::give_host_ids;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::plan::domain::block_domains::refuse_former_writers;
use crate::shared_storage::block;
use crate::shared_storage::luns::is_catalog_trusted;
use crate::state::State;
use crate::state::extents::remove_grant;
use crate::state::extents::remove_reserve;
use crate::tables::catalog::Domain;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::AcceptanceStage;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::LayoutResult;
use sdm_proto::ids::DomainId;

/// Whether the creation or the growth of a domain gets no attempt now. It waits until no host writes the LUNs of a
/// former domain, or it is aborted. An acceptance waits in the same way.
pub(in crate::apply) fn is_held_back(state: &mut State, context: &mut ApplyContext, owner: Owner) -> bool {
    // A projection rewrites missing records, which would hide that a restored LUN lacks the data too.
    if let Owner::Projection(placement) = owner {
        let is_outdated = |id| block::refuse_outdated(state, id).is_err() && !is_catalog_trusted(state, id);
        return state.domain_of_placement(placement).is_some_and(is_outdated);
    }
    let Some(txn) = state.owning_txn(owner) else { return false };
    let Spec::Domain(change) = &txn.spec else { return false };
    let Some((devices, work)) = change.devices().zip(txn.step.as_ref().filter(|work| work.attempt.is_none())) else {
        return false;
    };
    let id = txn.id;
    let domain = change.domain();
    let now = state.meta.clock_ms;
    let settings = &state.meta.settings;
    if let Some(pin) = &work.pinned {
        // Retries would finish the volume group. Unlike a file, it has no unsynced writes once the host has let go.
        let is_given_up = txn.pending_abort.is_some()
            && work.counted_attempts() >= settings.attempts_max
            && block::closed_grants(state, pin.worker).all(|grant| grant.domain != domain);
        if is_given_up {
            state.release_pin(context, owner, "its host no longer writes to the LUNs");
        }
        return is_given_up;
    }
    let is_acceptance = matches!(change, DomainChange::Accept(_));
    if (devices.is_empty() && !is_acceptance) || work.is_unsettled() {
        return false;
    }
    let released = if is_acceptance {
        acceptance::require_released(state, domain)
    } else {
        refuse_former_writers(state, domain, |_| true)
    };
    let Err(refusal) = released else { return false };
    if now < work.unassigned_since_ms.saturating_add(RELEASE_WAIT_MS) {
        state.put_work(owner, Work { retry_at_ms: now.saturating_add(settings.retry_first_ms), ..work.clone() });
    } else {
        state.abort(context, id, refusal, false);
    }
    true
}

/// Commits the transaction that wrote this layout. The LUNs are changed, so it is too late for a pending abort.
pub(in crate::apply) fn commit_layout(
    state: &mut State,
    context: &mut ApplyContext,
    owner: Owner,
    attempt: &Attempt,
    result: &LayoutResult,
) {
    let Some(mut txn) = state.owning_txn(owner).cloned() else { return fail_attempt(state, context, owner, attempt) };
    let id = if let Spec::Domain(DomainChange::Accept(accept)) = &txn.spec {
        acceptance::commit(state, context, txn.id, accept, result);
        accept.domain
    } else {
        let Some(domain) = domain_with_layout(state, &txn, result) else {
            return fail_attempt(state, context, owner, attempt);
        };
        let id = domain.id;
        put_layout(state, context, domain, attempt);
        id
    };
    if let Some(step) = &mut txn.step {
        step.attempt = None;
    }
    state.note(&mut txn, format!("committed attempt {} ({})", attempt.number, attempt.token));
    let trusts_catalog = matches!(txn.spec, Spec::Domain(DomainChange::Repair { trusts_catalog: true, .. }));
    state.end(context, txn, Phase::Committed(Outcome { domain: Some(id), ..Outcome::default() }));
    // The task may have been aborted meanwhile.
    if trusts_catalog && is_catalog_trusted(state, id) {
        trust::begin(state, context, id);
    }
}

fn fail_attempt(state: &mut State, context: &mut ApplyContext, owner: Owner, attempt: &Attempt) {
    let error = format!("the result of attempt {} does not fit its order", attempt.token);
    state.attempt_failed(context, owner, &error, true);
}

fn put_layout(state: &mut State, context: &mut ApplyContext, domain: Domain, attempt: &Attempt) {
    let id = domain.id;
    let lun_count = |state: &State| block::layout(state, id).map_or(0, |layout| layout.luns.len());
    let former_count = lun_count(state);
    state.put_domain(domain);
    let count = lun_count(state);
    if count != former_count {
        // A removal changes the positions of the LUNs.
        let kept = if count > former_count { former_count } else { 1 };
        keys::renew_all(state, context, id, kept);
    }
    if count < former_count {
        super::luns::removed(state, context, id);
    }
    if former_count == 0 {
        state.see_new_domain(attempt.worker, id);
        give_host_ids(state);
    }
}

/// The domain's row after the transaction. `None` if the result does not fit the transaction.
fn domain_with_layout(state: &State, txn: &Txn, result: &LayoutResult) -> Option<Domain> {
    let Spec::Domain(change) = &txn.spec else { return None };
    if let DomainChange::CreateBlock(create) = change {
        let block = Some(Box::new(BlockDomain::new(result.layout.clone())));
        let has_sanlock = create.sanlock && result.has_sanlock;
        let sanlock = Sanlock { io_timeout_s: create.options.io_timeout_s.into() };
        let new = Domain::new(create.domain, create.name.clone(), create.location(), txn.id, state.meta.clock_ms);
        return Some(Domain { block, sanlock: has_sanlock.then_some(sanlock), ..new });
    }
    // A repair changes no layout, even if a restored LUN has an older one.
    if let DomainChange::Repair { domain, .. } = change {
        return state.domains.get(domain).cloned();
    }
    if let DomainChange::Reduce { domain, lun, .. } = change {
        let mut reduced = state.domains.get(domain)?.clone();
        let block = reduced.block.as_mut()?;
        block.layout.luns.retain(|own| own.wwid != lun.wwid);
        block.layout.removed = block.union([&block.layout.removed, &lun.extents]);
        block.draining.retain(|own| own.wwid != lun.wwid);
        block.missing.retain(|own| own.wwid != lun.wwid);
        return result.layout.luns.iter().all(|own| own.wwid != lun.wwid).then_some(reduced);
    }
    let DomainChange::Extend { domain, .. } = change else { return None };
    let known = state.domains.get(domain)?;
    let old = known.block.as_deref()?;
    let block = Some(Box::new(BlockDomain { layout: result.layout.clone(), is_mapped: true, ..old.clone() }));
    is_growth(&old.layout, &result.layout).then(|| Domain { block, ..known.clone() })
}

/// Whether every extent and slot of `old` is the same in `new`.
pub(in crate::apply) fn is_growth(old: &BlockLayout, new: &BlockLayout) -> bool {
    new.extents >= old.extents && *old == BlockLayout { extents: old.extents, luns: old.luns.clone(), ..new.clone() }
}

/// Removes up to `most` maps of a domain that leaves the catalog. Returns whether any are left. Its grants stay, so that
/// no new domain is created on LUNs that a lost host may still write.
pub(in crate::apply) fn remove_maps(state: &mut State, domain: DomainId, most: usize) -> bool {
    let index = &state.index.extents;
    let maps: Vec<_> = index.maps.get(domain).chain(index.retired.get(domain)).take(most.saturating_add(1)).collect();
    for placement in maps.iter().take(most) {
        retire(state, Retired::Map(*placement), Proof::Gone);
    }
    maps.len() > most
}

/// Drops what a backup knows about extents, because they may have had other owners since.
pub(in crate::apply) fn forget_extents(state: &mut State) {
    for grant in state.grants.clone().values() {
        remove_grant(state, grant);
    }
    for reserve in state.reserves.clone().values() {
        remove_reserve(state, (reserve.domain, reserve.worker));
    }
    state.index.extents.changed_reserves.clear();
    keys::forget_all(state);
    for mut domain in state.domains.values().cloned().collect::<Vec<_>>() {
        let Some(block) = &mut domain.block else { continue };
        block.is_mapped = false;
        block.clear_outdated();
        block.missing.clear();
        block.draining.clear();
        // The reconcile of a restored cluster must take the domain over, and reads all maps anyway.
        if let Some(acceptance) = &mut block.acceptance {
            if let AcceptanceStage::Relabeling { sanlock } = acceptance.stage {
                domain.sanlock = sanlock;
            }
            acceptance.stage = AcceptanceStage::Done;
        }
        remove_maps(state, domain.id, usize::MAX);
        state.put_domain(domain);
    }
}
