//! Reads the rows of block domains: the maps that hosts are granted, the free space, and the space that hosts block.

use crate::index::extents::Room;
use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::gc::garbage::Garbage;
use crate::tables::shared_storage::extents::Acceptance;
use crate::tables::shared_storage::extents::AcceptanceStage;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reserve;
use crate::tables::shared_storage::extents::Suspicion;
use crate::tables::shared_storage::reservations::KeyState;
use crate::tables::work::Owner;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::Disposal;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::LunFaultKind;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::human::plural;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Each slow deletion has a process of its own, and keeps the domain's array busy.
const SLOW_DELETIONS_MAX: usize = 8;

/// Whether the cluster has a block domain.
pub(crate) fn has_domains(state: &State) -> bool {
    !state.index.extents.pools.is_empty()
}

/// `None` for a file domain.
#[must_use]
pub fn layout(state: &State, domain: DomainId) -> Option<&BlockLayout> {
    Some(&state.domains.get(&domain)?.block.as_ref()?.layout)
}

/// `None` for a file domain.
#[must_use]
pub fn row(state: &State, domain: DomainId) -> Option<&BlockDomain> {
    state.domains.get(&domain)?.block.as_deref()
}

#[must_use]
pub fn draining_extents(state: &State, domain: DomainId) -> ExtentSet {
    row(state, domain).map(|block| block.union(block.draining.iter().map(|lun| &lun.extents))).unwrap_or_default()
}

#[must_use]
pub fn acceptance(state: &State, domain: DomainId) -> Option<Acceptance> {
    row(state, domain)?.acceptance
}

/// Whether the domain is unmapped because it has begun to accept LUNs.
#[must_use]
pub fn is_accepting(state: &State, domain: DomainId) -> bool {
    acceptance(state, domain).is_some_and(|acceptance| acceptance.stage != AcceptanceStage::Done)
}

/// See [`Acceptance::follows_restore`].
#[must_use]
pub fn follows_restore(state: &State, domain: DomainId) -> bool {
    acceptance(state, domain).is_some_and(|acceptance| acceptance.follows_restore)
}

/// Whether a placement with this token may have come with accepted LUNs.
#[must_use]
pub fn predates_acceptance(state: &State, domain: DomainId, token: Token) -> bool {
    acceptance(state, domain).is_some_and(|acceptance| token < acceptance.token)
}

/// # Errors
/// `LUN_RESTORED` if the LUNs are older than the state, or may be.
pub fn refuse_outdated(state: &State, domain: DomainId) -> Result<(), Refusal> {
    let Some(Domain { name, block: Some(block), .. }) = state.domains.get(&domain) else { return Ok(()) };
    let Some(evidence) = &block.outdated else { return Ok(()) };
    let accept = format!("stop the domain's VMs, and see what the LUNs hold: sdm domain accept {name} --dry-run");
    let repair = format!("rewrite the records from the catalog: sdm domain repair {name}");
    let (finding, hint) = match current_suspicion(state, domain) {
        Suspicion::Restored => ("are older than the catalog", accept),
        Suspicion::RestoredOrOverwritten => (
            "were restored or overwritten, and sdm cannot tell which",
            format!(
                "if the array has restored them, {accept}; if another program has overwritten them, {repair} --trust-catalog"
            ),
        ),
        Suspicion::Overwritten => {
            ("have lost a label and records", format!("find out what else writes to the LUNs, and then {repair}"))
        }
    };
    let message =
        format!("the LUNs of domain {name} {finding}, so nothing is allocated or collected there: {evidence}");
    Err(Refusal::new(Class::Precondition, Reason::LunRestored, message).hint(hint))
}

/// A lost label shows only while it is lost that the LUNs were overwritten, because the array may have restored them since.
#[must_use]
pub fn current_suspicion(state: &State, domain: DomainId) -> Suspicion {
    let stored = row(state, domain).map(|block| block.suspicion).unwrap_or_default();
    let probes =
        state.workers.values().filter(|worker| worker.is_live()).filter_map(|worker| worker.domains.get(&domain));
    let lacks_label = probes.flat_map(|probe| &probe.lun_faults).any(|fault| fault.kind == LunFaultKind::LabelLost);
    if stored == Suspicion::Overwritten && !lacks_label { Suspicion::RestoredOrOverwritten } else { stored }
}

/// Nothing is discarded below level 10, because an operator could not turn that off.
#[must_use]
pub fn disposal(state: &State, domain: DomainId) -> Disposal {
    let Some(block) = state.domains.get(&domain).and_then(|row| row.block.as_ref()) else { return Disposal::default() };
    block.disposal.unwrap_or(Disposal { discards: state.meta.feature_level >= LEVEL_10, erases: false })
}

/// Whether the deletion of the garbage erases extents, or discards many.
#[must_use]
pub fn is_slow_deletion(state: &State, garbage: &Garbage) -> bool {
    let domain = garbage.place.domain;
    let Some(layout) = layout(state, domain) else { return false };
    let bytes = garbage.placement.and_then(|placement| own_bytes(state, placement)).unwrap_or(0);
    disposal(state, domain).is_slow(layout.extents_for(bytes))
}

/// Whether a further slow deletion in the domain must wait.
#[must_use]
pub fn is_busy_deleting(state: &State, domain: DomainId) -> bool {
    let is_counted = |owner: &&Owner| {
        let Owner::Deletion(id) = owner else { return false };
        state.garbage.get(id).is_some_and(|row| row.place.domain == domain && is_slow_deletion(state, row))
    };
    layout(state, domain).is_some() && state.index.attempts.values().filter(is_counted).count() >= SLOW_DELETIONS_MAX
}

/// Whether the work discards or erases for longer than a step may. That takes a worker of 0.4. If the domain has none,
/// a deletion goes without its discard, but not without its erasure.
pub(crate) fn is_long_disposal(state: &State, owner: Owner) -> bool {
    let has_new_worker = |domain| state.workers_reaching(domain).any(|row| row.takes_work() && row.supports(LEVEL_10));
    let disposes = |domain| disposal(state, domain).erases || has_new_worker(domain);
    match owner {
        Owner::Deletion(id) => {
            state.garbage.get(&id).is_some_and(|row| is_slow_deletion(state, row) && disposes(row.place.domain))
        }
        Owner::Step(id) => state.txns.get(&id).is_some_and(|txn| txn.discard().is_some()),
        Owner::Job(_) | Owner::Projection(_) | Owner::Describe(_) => false,
    }
}

/// Whether it is a block domain whose maps have not been read since a restore. No worker counts as reaching it, so nothing
/// is assigned there.
#[must_use]
pub fn is_unmapped(state: &State, domain: DomainId) -> bool {
    state.domains.get(&domain).and_then(|row| row.block.as_ref()).is_some_and(|block| !block.is_mapped)
}

/// # Errors
/// `DOMAIN_UNMAPPED` if the domain [`is_unmapped`].
pub fn refuse_unmapped(state: &State, domain: DomainId) -> Result<(), Refusal> {
    let Some(row) = state.domains.get(&domain) else { return Ok(()) };
    if !is_unmapped(state, domain) {
        return Ok(());
    }
    if is_accepting(state, domain) {
        let message = format!("domain {} has not finished accepting its LUNs", row.name);
        let luns = row.block.iter().flat_map(|block| &block.layout.luns);
        let devices: String = luns.map(|lun| format!(" --device {}", shell_word(&lun.path))).collect();
        let hint = format!("if that command no longer runs, repeat it: sdm domain accept {}{devices}", row.name);
        return Err(Refusal::new(Class::Precondition, Reason::DomainUnmapped, message).hint(hint));
    }
    let message = format!("the extents of domain {} have not been read since the restore", row.name);
    Err(Refusal::new(Class::Precondition, Reason::DomainUnmapped, message).hint("sdm backup reconcile"))
}

/// The maps of a domain that are not retired, by rising id.
pub fn maps_in(state: &State, domain: DomainId) -> impl Iterator<Item = &ExtentMap> {
    state.index.extents.maps.get(domain).filter_map(|id| state.extent_maps.get(&id))
}

pub fn allocations<'s>(state: &'s State, map: &'s ExtentMap) -> impl Iterator<Item = &'s Allocation> {
    map.allocations.iter().filter_map(|id| state.allocations.get(id)).map(|row| &row.allocation)
}

#[must_use]
pub fn allocation_of(state: &State, placement: PlacementId, volume: VolumeId) -> Option<&Allocation> {
    allocations(state, state.extent_maps.get(&placement)?).find(|allocation| allocation.volume == volume.uuid())
}

/// The number of maps that name the allocation.
pub(crate) fn users(state: &State, allocation: Token) -> usize {
    state.index.extents.users.count(allocation)
}

/// A map in the form that an order carries.
#[must_use]
pub fn placement_map(state: &State, placement: PlacementId) -> Option<PlacementMap> {
    let map = state.extent_maps.get(&placement)?;
    let mapped = |allocation: &Allocation| MappedVolume {
        allocation: allocation.clone(),
        users: users(state, allocation.id).try_into().unwrap_or(u32::MAX),
    };
    Some(PlacementMap {
        placement: placement.uuid(),
        slot: map.slot,
        volumes: allocations(state, map).map(mapped).collect(),
    })
}

/// Whether the placement has the same storage in both states. That is always so in a file domain.
#[must_use]
pub fn has_same_map(before: &State, after: &State, placement: PlacementId) -> bool {
    match (before.extent_maps.get(&placement), after.extent_maps.get(&placement)) {
        (Some(old), Some(new)) => old.slot == new.slot && allocations(before, old).eq(allocations(after, new)),
        (old, new) => old == new,
    }
}

/// A worker's grants for an attempt, one for each block domain.
pub(crate) fn grants_of(state: &State, attempt: Token, worker: WorkerId) -> impl Iterator<Item = &Grant> {
    let grants = state.index.extents.grants_by_attempt.get(attempt).filter_map(|id| state.grants.get(&id));
    grants.filter(move |grant| grant.worker == worker)
}

/// The grants that name a placement. It is not deleted while there is one.
pub fn grants_on(state: &State, placement: PlacementId) -> impl Iterator<Item = &Grant> {
    state.index.extents.grants_by_placement.get(placement).filter_map(|id| state.grants.get(&id))
}

/// The grants on all placements that name an allocation.
pub(crate) fn grants_on_allocation(state: &State, allocation: Token) -> impl Iterator<Item = &Grant> {
    state.index.extents.users.get(allocation).flat_map(|user| grants_on(state, user))
}

/// Whether the attempt has ended, so that the grant waits only for its release.
#[must_use]
pub fn is_closed(state: &State, grant: &Grant) -> bool {
    !grant.is_open_for_guest() && !state.index.attempts.contains_key(&grant.attempt)
}

pub fn closed_grants(state: &State, worker: WorkerId) -> impl Iterator<Item = &Grant> {
    let grants = state.index.extents.grants_by_worker.get(worker).filter_map(|id| state.grants.get(&id));
    grants.filter(|grant| is_closed(state, grant))
}

/// A closed grant that keeps this garbage from being deleted.
#[must_use]
pub fn blocking_grant<'s>(state: &'s State, garbage: &Garbage) -> Option<&'s Grant> {
    grants_on(state, garbage.placement?).find(|grant| is_closed(state, grant))
}

/// The bytes that the deletion of this placement alone would free. `None` in a file domain.
#[must_use]
pub fn own_bytes(state: &State, placement: PlacementId) -> Option<u64> {
    let map = state.extent_maps.get(&placement)?;
    let own = allocations(state, map).filter(|allocation| users(state, allocation.id) == 1);
    Some(layout(state, map.domain)?.bytes_of(own.map(Allocation::extent_count).fold(0, u32::saturating_add)))
}

/// The space of a block domain. The state allocates it, so the numbers are exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub volume_slots: u32,
    pub free_volume_slots: u32,
}

/// What can be granted. Nothing is free in a domain whose maps are unknown.
pub(crate) fn free_room(state: &State, domain: DomainId) -> Room {
    let is_mapped = state.domains.get(&domain).and_then(|row| row.block.as_ref()).is_some_and(|block| block.is_mapped);
    if !is_mapped {
        return Room::default();
    }
    let pools = state.index.extents.pools.get(&domain);
    pools.map(|pools| pools.free().plus(pools.retired)).unwrap_or_default()
}

/// `None` for a file domain.
#[must_use]
pub fn capacity(state: &State, domain: DomainId) -> Option<Capacity> {
    let layout = layout(state, domain)?;
    let free = free_room(state, domain);
    Some(Capacity {
        total_bytes: layout.total_bytes(),
        free_bytes: layout.bytes_of(free.extents),
        volume_slots: layout.volume_slots,
        free_volume_slots: free.volumes,
    })
}

/// Garbage that cannot be deleted until one host has let go of it or is fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockedSpace {
    pub worker: WorkerId,
    pub placements: u64,
    pub bytes: u64,
    /// When it was first granted to the host, on the cluster's clock.
    pub since_ms: u64,
}

/// The blocked space of a domain, by host. A placement counts once. A live host normally lets go within milliseconds.
#[must_use]
pub fn blocked_space(state: &State, domain: DomainId) -> Vec<BlockedSpace> {
    let mut by_worker = BTreeMap::new();
    let mut counted = BTreeSet::new();
    for grant in state.grants.values().filter(|grant| grant.domain == domain && is_closed(state, grant)) {
        let Grant { worker, since_ms, .. } = *grant;
        for placement in &grant.placements {
            let is_in_catalog = state.placements.contains(placement);
            if is_in_catalog || !counted.insert(*placement) {
                continue;
            }
            let blocked = by_worker.entry(worker).or_insert(BlockedSpace { worker, placements: 0, bytes: 0, since_ms });
            blocked.placements += 1;
            blocked.bytes = blocked.bytes.saturating_add(own_bytes(state, *placement).unwrap_or(0));
        }
    }
    by_worker.into_values().collect()
}

/// What ends the closed grants of a worker.
#[must_use]
pub fn release_hint(state: &State, worker: WorkerId) -> String {
    let mut keys = state.workers.get(&worker).into_iter().flat_map(|row| &row.keys);
    if let Some((domain, _)) = keys.find(|(_, key)| key.state == KeyState::Revoking) {
        return format!(
            "wait until a worker has revoked the host's key; `sdm domain show {domain}` says what delays that"
        );
    }
    let name = state.worker_label(worker);
    match state.workers.get(&worker).filter(|row| !row.is_live()) {
        Some(lost) => format!(
            "start worker {name} again, or, if you are certain that its host is down: sdm worker confirm-down {name} \
             --session {} --reason TEXT",
            lost.last_session().unwrap_or_default()
        ),
        None if state.workers.get(&worker).is_some_and(|row| !row.supports(LEVEL_9)) => {
            format!("upgrade worker {name}")
        }
        None => {
            format!("wait until the I/O of worker {name} has ended; if it hangs, restore that host's paths to the LUN")
        }
    }
}

/// Refuses if the domain cannot supply this much.
pub(crate) fn check_room(state: &State, domain: DomainId, needed: Room) -> Result<(), Refusal> {
    let Some(row) = state.domains.get(&domain) else { return Ok(()) };
    if free_room(state, domain).covers(needed) && !is_too_fragmented(state, domain, needed) {
        return Ok(());
    }
    let bytes = layout(state, domain).map_or(0, |layout| layout.bytes_of(needed.extents));
    let refusal = no_space(state, row, bytes);
    let free = free_room(state, domain);
    let missing = needed.volumes.saturating_sub(free.volumes);
    if missing == 0 || refusal.reason != Reason::NoSpace {
        return Err(refusal);
    }
    let slots = plural(missing.into(), "volume slot");
    let message =
        format!("{}; it lacks {slots}: {} are needed and {} are free", refusal.message, needed.volumes, free.volumes);
    Err(Refusal { message: message.into(), ..refusal })
}

/// Whether new volumes would have too many runs, whichever free extents they got.
fn is_too_fragmented(state: &State, domain: DomainId, needed: Room) -> bool {
    let Some(pools) = state.index.extents.pools.get(&domain) else { return false };
    let runs_max = RANGES_MAX.saturating_mul(needed.volumes as usize);
    // Retired extents would change the runs.
    let is_exact = pools.extents.free() >= needed.extents;
    state.meta.feature_level >= LEVEL_10
        && is_exact
        && (1..needed.extents as usize).contains(&runs_max)
        && pools.extents.in_longest(runs_max) < needed.extents
}

/// Says why a volume cannot grow by `bytes`.
pub(crate) fn cannot_grow(state: &State, domain: &Domain, bytes: u64) -> Refusal {
    if capacity(state, domain.id).is_none_or(|capacity| capacity.free_bytes < bytes) {
        return no_space(state, domain, bytes);
    }
    let message = format!(
        "the volume would have more than {RANGES_MAX} runs of extents, because the free space of domain {} is in many pieces",
        domain.name
    );
    Refusal::new(Class::Exhausted, Reason::NoSpace, message)
        .hint("move the disk to another domain, which stores it in new runs: sdm disk move DISK --to DOMAIN")
}

/// Says why a domain cannot supply `bytes` more, or a slot.
pub(crate) fn no_space(state: &State, domain: &Domain, bytes: u64) -> Refusal {
    if let Err(refusal) = refuse_outdated(state, domain.id) {
        return refusal;
    }
    let name = &domain.name;
    let refusal = |message: String| Refusal::new(Class::Exhausted, Reason::NoSpace, message);
    let is_mapped = domain.block.as_ref().is_some_and(|block| block.is_mapped);
    let known_capacity = if is_mapped { capacity(state, domain.id) } else { None };
    let Some(Capacity { free_bytes, volume_slots, .. }) = known_capacity else {
        return refusal(format!("the extents of domain {name} have not been read since the restore"))
            .hint("sdm backup reconcile");
    };
    let (mut message, mut hint) = match bytes.checked_sub(free_bytes) {
        Some(missing @ 1..) => (
            format!("domain {name} lacks {missing} bytes: {bytes} are needed and {free_bytes} are free"),
            format!("free space (`sdm gc run`), or add a LUN: sdm domain extend {name} --device PATH"),
        ),
        _ => (
            format!(
                "domain {name} has no room for another volume: it holds at most {}, and its free space may be in too \
                 many pieces",
                plural(volume_slots.into(), "volume")
            ),
            "delete snapshots or disks and run `sdm gc run`, or choose another domain".to_owned(),
        ),
    };
    if domain.block.as_ref().is_some_and(|block| !block.draining.is_empty() || !block.missing.is_empty()) {
        message += "; the space of a draining or missing LUN does not count as free";
    }
    let draining = domain.block.as_ref().and_then(|block| {
        block.layout.luns.iter().find(|lun| block.draining.iter().any(|marked| marked.wwid == lun.wwid))
    });
    if let Some(lun) = draining {
        hint += &format!("; or end the drain: sdm domain drain {name} --device {} --cancel", shell_word(&lun.path));
    }
    if let Some(blocked) = blocked_space(state, domain.id).into_iter().max_by_key(|blocked| blocked.bytes) {
        let worker = state.worker_label(blocked.worker);
        message += &format!("; {} bytes of garbage are blocked by worker {worker}", blocked.bytes);
        hint += &format!("; to free the blocked space, {}", release_hint(state, blocked.worker));
    }
    refusal(message).hint(hint)
}

pub fn reserves_in(state: &State, domain: DomainId) -> impl Iterator<Item = &Reserve> {
    state
        .reserves
        .from_key(&(domain, WorkerId::default()))
        .map(|(_, row)| row)
        .take_while(move |row| row.domain == domain)
}
