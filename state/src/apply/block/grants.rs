//! Records which extents the hosts of each attempt may use, and frees space only after they have released it.
//!
//! ```text
//!            its worker reports the result
//! assigned ──────────────────────────────────────────────────▶ (no row)
//!    │ any other end                                              ▲
//!    ▼                                                            │
//!  closed ──── the worker answers the release, or is fenced ──────┘
//! ```

use super::allocator;
use super::discard;
use super::guests;
use super::keys;
use crate::apply::ApplyContext;
use crate::apply::disk::projections;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::plan;
use crate::plan::domain::block_space;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::state::extents::put_grant;
use crate::state::extents::put_map;
use crate::state::extents::remove_grant;
use crate::tables::catalog::Disk;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Fence;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reuse;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Report;
use crate::tables::work::VolumeResult;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::WantedExtents;
use sdm_proto::failpoint;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

/// Work that a closed grant holds up waits this long for its release, which is enough for a worker's restart.
pub(in crate::apply) const RELEASE_WAIT_MS: u64 = 30_000;

/// Whether the work reads or writes a LUN. A new domain has no row yet, and a deleted one has none any more.
fn uses_luns(state: &State, owner: Owner) -> bool {
    if let Owner::Deletion(id) = owner {
        return state.garbage.get(&id).is_some_and(|row| row.place.location.is_block());
    }
    let has_block_domain = || {
        let (source, target) = state.domains_of(owner);
        let txn = state.owning_txn(owner);
        let live = txn.and_then(|txn| Some(plan::vm::live::domains(state, txn, txn.live()?))).into_iter().flatten();
        source.into_iter().chain(target).chain(live).any(|domain| block::layout(state, domain).is_some())
    };
    state.owning_txn(owner).is_some_and(|txn| matches!(txn.spec, Spec::Domain(DomainChange::CreateBlock(_))))
        || (block::has_domains(state) && has_block_domain())
}

/// Allocates for the attempt that was assigned just now, and records what its order will tell its workers.
pub(in crate::apply) fn grant(state: &mut State, context: &mut ApplyContext, owner: Owner, attempt: &Attempt) {
    if !uses_luns(state, owner) {
        return;
    }
    let mut successor = None;
    if let Owner::Deletion(id) = owner {
        successor = successor_of(state, id);
        drop_shared(state, id);
    }
    discard::take_batch(state, context, owner, attempt.token);
    let shortage = allocate(state, context, owner, attempt.token);
    for worker in attempt.workers() {
        let Some((_, (mut order, _))) = state.order_of(worker, owner, attempt) else { continue };
        let writes = writes_volumes(&order);
        let mut named: Vec<_> =
            order.placements_mut().into_iter().map(|(root, placement)| (root.domain, placement)).collect();
        if let Order::BuildChain(build) = &order {
            named.extend(build.leaf_placements());
        }
        let mut roots = order.domains();
        let mut seen = BTreeSet::new();
        roots.retain(|root| seen.insert(root.domain));
        for root in roots.into_iter().filter(|root| root.location.is_block()) {
            let mut own: Vec<PlacementId> = named
                .iter()
                .filter(|(domain, _)| *domain == root.domain)
                .map(|(_, id)| PlacementId::from_uuid(*id))
                .collect();
            // Adjacent layers can be linked from one placement.
            own.dedup();
            let is_target = root.domain == order.domain().domain;
            let is_written = writes && is_target;
            let grant = Grant {
                id: context.next_token(state),
                attempt: attempt.token,
                worker,
                domain: DomainId::from_uuid(root.domain),
                location: root.location.clone(),
                placements: own.iter().copied().filter(|id| state.extent_maps.contains(id)).collect(),
                written: if is_written { own.first().copied() } else { None },
                shortage: if is_written { shortage.clone() } else { None },
                lease: attempt.lease,
                since_ms: state.meta.clock_ms,
                failed_releases: 0,
                retry_at_ms: 0,
                guest: None,
                is_sent: matches!(order, Order::SendPlacement(_)),
                successor: successor.clone(),
                projected_disk: projections::projected_disk(state, owner),
            };
            put_grant(state, grant);
        }
    }
}

/// The present placement of a superseded one's disk, if it is in the same domain and must have a mark.
fn successor_of(state: &State, garbage: Token) -> Option<PlacementMap> {
    let row = state.garbage.get(&garbage)?;
    if row.kind != Kind::Superseded || state.meta.feature_level < LEVEL_10 {
        return None;
    }
    // The old leaf may have left the catalog, and a transaction may have changed several disks.
    let by_volume = row.volumes.iter().rev().find_map(|id| Some(state.volumes.get(id)?.disk));
    let by_txn = state.txns.get(&row.txn).and_then(|txn| txn.spec.describe().disk);
    let placement = kept_placement(state, by_txn.or(by_volume)?)?;
    let map = state.extent_maps.get(&placement).filter(|map| map.domain == row.place.domain && map.slot.is_some())?;
    Some(PlacementMap { placement: map.placement.uuid(), slot: map.slot, volumes: Vec::new() })
}

/// The placement of a disk that an operator can still use or bring back.
fn kept_placement(state: &State, id: DiskId) -> Option<PlacementId> {
    if state.meta.feature_level < LEVEL_11 {
        return state.disks.get(&id).filter(|disk| state.is_legal(disk)).map(|disk| disk.placement);
    }
    if let Some(disk) = state.disks.get(&id) {
        return Some(disk.placement);
    }
    let row = state.garbage.get(state.index.trashed_disks.get(&id)?)?;
    // The collector may clear the mark of expired trash at any moment.
    let is_expired = row.held.is_none() && row.due_ms <= state.meta.clock_ms;
    if is_expired || row.is_deletion_assigned() {
        return None;
    }
    row.placement
}

/// Whether the order writes the owner records of more extents.
fn writes_volumes(order: &Order) -> bool {
    order.new_placement().is_some()
        || matches!(order, Order::ResizeVolume(_) | Order::MergeInPlace(_) | Order::DiscardExtents(_))
        || matches!(order, Order::CommitLayer(commit) if commit.is_in_place())
        || matches!(order, Order::Live(live) if matches!(live.action, LiveAction::Grow | LiveAction::Commit))
}

/// Stores the map of the placement that the attempt builds. A shortage goes to the worker, which refuses the order as
/// it does on a full file system.
fn allocate(state: &mut State, context: &mut ApplyContext, owner: Owner, attempt: Token) -> Option<Box<Refusal>> {
    let (domain, needs) = block_space::needs(state, state.owning_txn(owner)?)?;
    let placement = attempt.placement(state.cluster_id());
    let bytes = allocator::allocate(state, context, (domain, placement), &needs).err()?;
    shortage(state, domain, bytes)
}

fn shortage(state: &State, domain: DomainId, bytes: u64) -> Option<Box<Refusal>> {
    Some(Box::new(block::no_space(state, state.domains.get(&domain)?, bytes)))
}

/// Removes from the map of garbage the allocations that other maps also name. Its deletion then clears exactly the
/// rest, and of two deletions at the same time exactly one clears a volume that they shared.
fn drop_shared(state: &mut State, garbage: Token) {
    let placement = state.garbage.get(&garbage).and_then(|row| row.placement);
    let Some(mut map) = placement.and_then(|id| state.extent_maps.get(&id)).cloned() else { return };
    if map.reuse == Reuse::Last {
        for id in &map.allocations {
            // It is enough to mark one other map, because its own deletion passes the mark on.
            let other = state.index.extents.users.get(*id).find(|user| *user != map.placement);
            if let Some(other) = other {
                reuse_last(state, other);
            }
        }
    }
    map.allocations.retain(|id| block::users(state, *id) == 1);
    put_map(state, map);
}

/// Frees the space of a placement whose owner records are cleared.
pub(in crate::apply) fn collected(state: &mut State, placement: PlacementId) {
    match state.extent_maps.get(&placement) {
        Some(map) if map.reuse == Reuse::Last => put_map(state, ExtentMap { reuse: Reuse::Retired, ..map.clone() }),
        _ => _ = retire(state, Retired::Map(placement), Proof::Gone),
    }
}

/// Whether the next attempt must wait before it takes over the extents of a checkpoint, because an earlier attempt may
/// still write them. Drops a checkpoint that cannot be used.
pub(in crate::apply) fn awaits_release(state: &mut State, owner: Owner) -> bool {
    let Owner::Job(id) = owner else { return false };
    let Some(job) = state.jobs.get(&id).filter(|job| job.work.attempt.is_none()) else { return false };
    let is_block = job.target.is_some_and(|target| block::layout(state, target).is_some());
    if !is_block {
        return false;
    }
    let Some(checkpoint) = &job.work.checkpoint else { return false };
    let is_kept = state.garbage_created_by(checkpoint.token).is_some_and(|garbage| !garbage.is_deletion_assigned());
    // The attempts after the checkpoint's own have taken over its extents.
    let later = state.attempt_garbage(job.txn).filter(|garbage| garbage.creator >= checkpoint.token);
    let is_written = later
        .filter_map(|garbage| garbage.placement)
        .any(|placement| block::grants_on(state, placement).any(|grant| grant.written == Some(placement)));
    if is_kept {
        if !is_written {
            return false;
        }
        // When the wait has ended, the copy starts over, but only if a worker can take it.
        let is_waiting = checkpoint.awaited_until_ms > 0;
        if is_waiting || state.choose_worker(owner).is_none() {
            return true;
        }
    }
    state.drop_checkpoint(owner);
    false
}

/// Applies what a report of the attempt's own worker says about its extents.
pub(in crate::apply) fn reported(state: &mut State, attempt: &Attempt, report: &Report) {
    for grant in block::grants_of(state, attempt.token, attempt.worker).cloned().collect::<Vec<_>>() {
        if let Report::Checkpoint { wanted, .. } = report {
            for extents in wanted {
                supply(state, grant.id, *extents);
            }
        }
        discard::follow_array(state, &grant, attempt, report);
        // After any other end, a process or a failed write may be left.
        if report.is_result() {
            remove_grant(state, &grant);
        }
        if let (Report::Done { volumes, .. }, Some(written)) = (report, grant.written) {
            for result in volumes {
                trim(state, written, result);
            }
        }
    }
}

fn trim(state: &mut State, written: PlacementId, result: &VolumeResult) {
    let allocation_in = |placement| block::allocation_of(state, placement, result.volume).map(|found| found.id);
    let Some(id) = allocation_in(written) else { return };
    // A volume never shrinks, so a wrong result must not free what the catalog knows to be in use.
    let users = || state.users_of(result.volume).filter_map(|disk| state.disks.get(&disk));
    let has_allocation = |disk: &Disk| allocation_in(disk.placement) == Some(id);
    // From level 10 on, a volume's users can have different copies.
    let is_published = if state.meta.feature_level >= LEVEL_10 {
        users().any(has_allocation)
    } else {
        users().next().is_some_and(has_allocation)
    };
    let known = if is_published { state.volumes.get(&result.volume).map_or(0, |row| row.allocated_bytes) } else { 0 };
    allocator::trim(state, id, known.max(result.allocated_bytes).max(result.file_size));
}

/// Gives an allocation the extents that its attempt requests, or records the shortage in the grant.
fn supply(state: &mut State, grant: Token, wanted: WantedExtents) {
    let Some(grant) = state.grants.get(&grant).filter(|grant| grant.shortage.is_none()).cloned() else { return };
    let written = grant.written.and_then(|id| state.extent_maps.get(&id));
    if !written.is_some_and(|map| map.allocations.contains(&wanted.allocation)) {
        return;
    }
    // Its host may have put other extents at the same positions, and not reported them yet.
    let is_growth = |other: &Grant| other.growth().is_some_and(|growth| growth.allocation == wanted.allocation);
    if block::grants_on_allocation(state, wanted.allocation).any(is_growth) {
        let refusal =
            Refusal::new(Class::Exhausted, Reason::NoSpace, "a VM's thin volume grows only from its host's reserve");
        put_grant(state, Grant { shortage: Some(Box::new(refusal.hint("stop the VM, then retry"))), ..grant });
    } else if let Err(bytes) = allocator::grow(state, wanted.allocation, wanted.bytes) {
        let shortage = match state.domains.get(&grant.domain) {
            Some(domain) if state.meta.feature_level >= LEVEL_10 => {
                Some(Box::new(block::cannot_grow(state, domain, bytes)))
            }
            _ => shortage(state, grant.domain, bytes),
        };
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
    let Some(grant) = state.grants.get(&token) else { return false };
    let is_own_release = grant.worker == worker && block::is_closed(state, grant);
    let needs_other_worker = grant.growth().is_some_and(|growth| growth.fence == Fence::NeedsWorker);
    if !is_own_release || needs_other_worker {
        return false;
    }
    let grant = grant.clone();
    if let Report::Sealed(result) = report
        && guests::sealed(state, context, &grant, result)
    {
        return true;
    }
    if report.is_result() && grant.growth().is_none() {
        remove_grant(state, &grant);
        projections::follow_late_write(state, &grant);
        context.workers_changed = true;
    } else if report.is_final() {
        let failed_releases = grant.failed_releases.saturating_add(1);
        let retry_at_ms = state.meta.clock_ms.saturating_add(state.backoff_after(failed_releases));
        renew(state, context, Grant { failed_releases, retry_at_ms, ..grant });
    }
    true
}

/// Replaces the token of a grant's release, because a worker runs each token once.
pub(super) fn renew(state: &mut State, context: &mut ApplyContext, grant: Grant) {
    if let Some(old) = state.grants.get(&grant.id).cloned() {
        remove_grant(state, &old);
    }
    let id = context.next_token(state);
    put_grant(state, Grant { id, ..grant });
}

/// Ends the pause after a failed release.
pub(in crate::apply) fn resend(state: &mut State, id: Token) {
    if let Some(grant) = state.grants.get(&id).cloned() {
        put_grant(state, Grant { retry_at_ms: 0, ..grant });
    }
}

pub(super) fn grants_in(state: &State, domain: DomainId) -> Vec<Grant> {
    state.grants.values().filter(|grant| grant.domain == domain).cloned().collect()
}

/// Replaces the releases in a domain that has left the catalog, because they wait for LUNs that may never answer.
pub(in crate::apply) fn domain_removed(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    keys::remove(state, context, domain);
    release_without_luns(state, context, domain);
}

/// Replaces the releases, which wait for the LUNs that their orders named. A seal fails instead, and is then replaced.
pub(super) fn renew_releases(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    for grant in grants_in(state, domain) {
        if block::is_closed(state, &grant) && grant.growth().is_none() {
            renew(state, context, grant);
        }
    }
}

pub(super) fn release_without_luns(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    for mut grant in grants_in(state, domain) {
        // No volume is left to seal, and a fenced host has nothing to release.
        match grant.guest.as_mut().and_then(|guest| guest.growth.take()) {
            Some(growth) if growth.fence == Fence::NeedsWorker => {
                if let Some(old) = state.grants.get(&grant.id).cloned() {
                    remove_grant(state, &old);
                }
            }
            Some(_) | None => renew(state, context, grant),
        }
    }
}

/// Hosts leave a lockspace that is turned off, which then proves nothing about their earlier writes.
pub(in crate::apply) fn drop_leases(state: &mut State, domain: DomainId) {
    for grant in grants_in(state, domain) {
        put_grant(state, Grant { lease: None, ..grant });
    }
}

/// Ends the closed grants of a host that can no longer write under them.
pub(in crate::apply) fn fence(state: &mut State, worker: WorkerId, is_fenced: impl Fn(&State, &Grant) -> bool) {
    // Where the storage can also end the writes that are on their way, the grant waits for that.
    let is_due = |grant: &&Grant| is_fenced(state, grant) && !reservations::awaits_revocation(state, grant);
    let fenced: Vec<Grant> = block::closed_grants(state, worker).filter(is_due).cloned().collect();
    for grant in fenced {
        remove_grant(state, &grant);
        keys::note_fenced(state, &grant);
        projections::follow_late_write(state, &grant);
        // The host may have extended the volume without a report.
        if grant.growth().is_some() && !failpoint::skips("plant.forget-extensions") {
            put_grant(state, guests::with_fence(grant.clone(), Fence::NeedsWorker));
        }
        for placement in &grant.placements {
            reuse_last(state, *placement);
        }
    }
}

fn reuse_last(state: &mut State, placement: PlacementId) {
    if let Some(map) = state.extent_maps.get(&placement).filter(|map| map.reuse == Reuse::AtOnce).cloned() {
        put_map(state, ExtentMap { reuse: Reuse::Last, ..map });
    }
}
