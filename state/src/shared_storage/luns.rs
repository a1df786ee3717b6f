//! Finds what uses a draining or missing LUN, and chooses the records that show whether LUNs were restored.

use super::block;
use crate::state::State;
use crate::state::tasks::open_tasks;
use crate::tables::catalog::Disk;
use crate::tables::cluster::workers::Worker;
use crate::tables::shared_storage::extents::Fence;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Suspicion;
use crate::tables::tasks::Goal;
use crate::tables::tasks::Repair;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::Lun;
use sdm_proto::block::LunFault;
use sdm_proto::block::LunFaultKind;
use sdm_proto::block::PlacementMap;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::LunQuery;
use sdm_proto::order::RecordSample;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// A sample has the newest volume in each of this many parts of a domain, so that it covers every large LUN.
const SAMPLED_PARTS: u32 = 32;

/// Slots are taken from the lowest, so these free ones were the most likely to have had a mark.
const SAMPLED_FREE_SLOTS: usize = 8;

/// One missing record is damage, which `sdm volume repair` fixes.
const LACKING_RECORDS_MIN: u32 = 2;

#[must_use]
pub fn with_wwid<'s>(state: &'s State, domain: DomainId, wwid: &str) -> Option<&'s Lun> {
    block::layout(state, domain)?.luns.iter().find(|lun| lun.wwid == wwid)
}

/// The live workers whose hosts have the LUN at another path than the recorded one.
pub fn workers_with_other_path<'s>(
    state: &'s State,
    domain: DomainId,
    wwid: &str,
) -> impl Iterator<Item = &'s Worker> + use<'s> {
    let position = block::layout(state, domain).and_then(|layout| layout.luns.iter().position(|lun| lun.wwid == wwid));
    let is_moved =
        move |fault: &LunFault| fault.kind == LunFaultKind::PathChanged && Some(fault.lun.into()) == position;
    let workers = state.workers.values().filter(|row| row.is_live());
    workers.filter(move |row| row.domains.get(&domain).is_some_and(|probe| probe.lun_faults.iter().any(is_moved)))
}

#[must_use]
pub fn is_draining(state: &State, domain: DomainId, wwid: &str) -> bool {
    block::row(state, domain).is_some_and(|block| block.draining.iter().any(|lun| lun.wwid == wwid))
}

/// Whether the placement has one of these extents.
#[must_use]
pub fn uses(state: &State, placement: PlacementId, extents: &ExtentSet) -> bool {
    let allocations = state.extent_maps.get(&placement).into_iter().flat_map(|map| block::allocations(state, map));
    allocations.flat_map(|allocation| &allocation.runs).any(|run| extents.overlaps(*run))
}

pub fn disks_on<'s>(state: &'s State, domain: DomainId, extents: &'s ExtentSet) -> impl Iterator<Item = &'s Disk> {
    let maps = block::maps_in(state, domain).filter(|map| uses(state, map.placement, extents));
    maps.filter_map(|map| state.disks.get(&state.placements.get(&map.placement)?.disk))
}

/// The number of these extents that a volume has.
#[must_use]
pub fn count_used(state: &State, domain: DomainId, extents: &ExtentSet) -> u32 {
    let allocations = block::maps_in(state, domain).flat_map(|map| block::allocations(state, map));
    let runs = allocations.flat_map(|allocation| &allocation.runs);
    let used: BTreeSet<ExtentRange> = runs.flat_map(|run| extents.within(*run)).collect();
    used.iter().map(|run| run.count).fold(0, u32::saturating_add)
}

/// The number of placements that came with accepted LUNs, and are neither a disk nor garbage.
#[must_use]
pub fn count_undecided(state: &State, domain: DomainId) -> usize {
    if block::acceptance(state, domain).is_none() || block::is_unmapped(state, domain) {
        return 0;
    }
    let mut named: BTreeSet<PlacementId> = state.garbage_in(domain).filter_map(|row| row.placement).collect();
    named.extend(state.open_txns_from(0).flat_map(|txn| &txn.built).map(|built| built.placement));
    let is_named =
        |id| named.contains(&id) || state.placements.contains(&id) || block::grants_on(state, id).next().is_some();
    block::maps_in(state, domain).filter(|map| !is_named(map.placement)).count()
}

/// Describes a missing LUN. `consequence` continues the sentence.
#[must_use]
pub fn missing_refusal(state: &State, domain: DomainId, wwid: &str, consequence: &str) -> Refusal {
    let name = state.domains.get(&domain).map_or("", |row| row.name.as_str());
    let path = with_wwid(state, domain, wwid).map_or(wwid, |lun| &lun.path);
    let message = format!("the LUN {path} of domain {name} is missing, {consequence}");
    let hint = format!(
        "present the LUN again, in the same directory, or name the paths of all LUNs to `sdm domain accept`; if it is permanently \
         lost: sdm domain reduce {name} --device {}",
        shell_word(path)
    );
    Refusal::new(Class::Precondition, Reason::LunMissing, message).hint(hint)
}

/// Refuses a disk that has data on a missing LUN.
pub(crate) fn refuse_missing_data(state: &State, disk: &Disk) -> Result<(), Refusal> {
    let Some(domain) = state.domain_of(disk) else { return Ok(()) };
    let mut missing = domain.block.iter().flat_map(|block| &block.missing);
    let Some(lun) = missing.find(|lun| uses(state, disk.placement, &lun.extents)) else { return Ok(()) };
    Err(missing_refusal(state, domain.id, &lun.wwid, &format!("and disk {} has data on it", disk.name)))
}

/// Refuses to give a disk to a guest while its map may be wrong, or a part of its data is missing.
pub(crate) fn refuse_guest(state: &State, disk: &Disk) -> Result<(), Refusal> {
    let Some(domain) = state.domain_of_disk(disk.id) else { return Ok(()) };
    if block::is_accepting(state, domain) {
        return block::refuse_unmapped(state, domain);
    }
    block::refuse_outdated(state, domain)?;
    refuse_missing_data(state, disk)
}

/// Refuses work that needs every LUN of the domain as the state knows it.
///
/// # Errors
/// `LUN_RESTORED` or `LUN_MISSING`.
pub fn require_all(state: &State, domain: DomainId) -> Result<(), Refusal> {
    block::refuse_outdated(state, domain)?;
    refuse_missing(state, domain)
}

/// Refuses a repair that trusts the catalog, if a LUN is missing or is known to be restored.
///
/// # Errors
/// `LUN_RESTORED` or `LUN_MISSING`.
pub fn require_trust_possible(state: &State, domain: DomainId) -> Result<(), Refusal> {
    if block::row(state, domain).is_some_and(|block| block.suspicion == Suspicion::Restored) {
        block::refuse_outdated(state, domain)?;
    }
    refuse_missing(state, domain)
}

fn refuse_missing(state: &State, domain: DomainId) -> Result<(), Refusal> {
    let Some(lun) = block::row(state, domain).and_then(|block| block.missing.first()) else { return Ok(()) };
    Err(missing_refusal(state, domain, &lun.wwid, "and this operation needs all LUNs"))
}

/// Whether the grant's host is fenced, so that the grant only waits for a seal or a revocation on the LUNs.
pub(crate) fn is_fenced(state: &State, grant: &Grant) -> bool {
    let is_down = |row: &Worker| !row.is_live() && state.fenced(grant.worker, row.last_session().unwrap_or_default());
    grant.growth().is_some_and(|growth| growth.fence == Fence::NeedsWorker)
        || state.workers.get(&grant.worker).is_some_and(is_down)
}

/// The disk of a placement whose records must all exist. A seal clears records before the state knows of it.
fn settled_disk(state: &State, placement: PlacementId) -> Option<&Disk> {
    let disk = state.disks.get(&state.placements.get(&placement)?.disk)?;
    let is_released = block::grants_on(state, placement).all(|grant| !block::is_closed(state, grant));
    let is_whole = !uses(state, placement, &block::layout(state, state.domain_of_disk(disk.id)?)?.removed);
    (is_released && is_whole && state.is_legal(disk)).then_some(disk)
}

/// Whether the domain's records can be compared with the state now. An attach and a detach rewrite them.
#[must_use]
pub fn is_checked(state: &State, domain: DomainId) -> bool {
    state.meta.feature_level >= LEVEL_10
        && state.workers_reaching(domain).next().is_some()
        && state.domains.get(&domain).is_some_and(|row| !row.state.is_hidden())
        && !state.is_domain_locked(domain)
        && !is_catalog_trusted(state, domain)
        && require_all(state, domain).is_ok()
}

/// The newest records are the first that a restore removes, and a deleted disk's mark is the first that it brings back.
#[must_use]
pub fn sample(state: &State, domain: DomainId) -> Option<LunQuery> {
    let part_extents = block::layout(state, domain)?.extents.div_ceil(SAMPLED_PARTS).max(1);
    let mut newest = BTreeMap::new();
    for map in block::maps_in(state, domain).filter(|map| settled_disk(state, map.placement).is_some()) {
        let Some(row) = state.placements.get(&map.placement) else { continue };
        let Some(run) = block::allocations(state, map).last().and_then(|leaf| leaf.runs.first()) else { continue };
        let known = newest.entry(run.first / part_extents).or_insert(row);
        if row.token > known.token {
            *known = row;
        }
    }
    let maps = newest.values().filter_map(|row| map_of_leaf(state, domain, row.id)).collect();
    let free = state.index.extents.pools.get(&domain)?.mark_slots.within(ExtentRange { first: 0, count: u32::MAX });
    let free_mark_slots = free.flat_map(ExtentRange::extents).take(SAMPLED_FREE_SLOTS).collect();
    Some(LunQuery::Sample { maps, free_mark_slots })
}

/// It leaves out the spare extents, which have no records.
fn map_of_leaf(state: &State, domain: DomainId, placement: PlacementId) -> Option<PlacementMap> {
    let mut map = block::placement_map(state, placement)?;
    let mut leaf = map.volumes.pop()?;
    let bytes = state.volumes.get(&VolumeId::from_uuid(leaf.allocation.volume))?.file_size;
    leaf.allocation.truncate(block::layout(state, domain)?.extents_for(bytes).max(1));
    Some(PlacementMap { volumes: vec![leaf], ..map })
}

/// A seal clears the records of a guest's headroom. The map does not show that if the volume keeps those extents,
/// or gets them again.
fn was_sealed(before: &State, after: &State, placement: PlacementId) -> bool {
    block::grants_on(before, placement).any(|grant| grant.growth().is_some() && !after.grants.contains(&grant.id))
}

/// Why the LUNs are taken to be older than the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    pub words: String,
    pub suspicion: Suspicion,
}

/// The sample was chosen from `before`, and read before `after`.
#[must_use]
pub fn evidence_of_restore(before: &State, after: &State, found: &RecordSample) -> Option<Evidence> {
    // A later attempt may have taken the slot since.
    let now = (before.meta.epoch, before.meta.applied_index);
    if found.marks.iter().any(|token| (token.epoch, token.index) <= now) {
        let words = "they have a disk, or a state of a disk, that was deleted".to_owned();
        return Some(Evidence { words, suspicion: Suspicion::Restored });
    }
    let mut lacking = 0_u32;
    for (placement, count) in &found.lacking {
        let placement = PlacementId::from_uuid(*placement);
        let Some(disk) = settled_disk(after, placement) else { continue };
        if !block::has_same_map(before, after, placement) || was_sealed(before, after, placement) {
            continue;
        }
        lacking = lacking.saturating_add(*count);
        if lacking >= LACKING_RECORDS_MIN {
            let words = format!("they lack the records of disk {}", disk.name);
            let suspicion = match found.has_lost_label {
                _ if after.meta.feature_level < LEVEL_11 => Suspicion::Restored,
                true => Suspicion::Overwritten,
                false => Suspicion::RestoredOrOverwritten,
            };
            return Some(Evidence { words, suspicion });
        }
    }
    None
}

/// An extension writes the header before it commits, and a removed LUN's extents keep their numbers. So only a restore
/// leaves the header with fewer extents than the state.
#[must_use]
pub fn evidence_of_older_layout(
    before: &State,
    after: &State,
    domain: DomainId,
    found: &RecordSample,
) -> Option<Evidence> {
    let expected = block::layout(before, domain)?.extents.min(block::layout(after, domain)?.extents);
    if found.extents? >= expected {
        return None;
    }
    let words = "their header is from before the domain was extended".to_owned();
    Some(Evidence { words, suspicion: Suspicion::Restored })
}

/// Whether a task rewrites the domain's records, because the operator has decided that the catalog is right.
#[must_use]
pub fn is_catalog_trusted(state: &State, domain: DomainId) -> bool {
    open_tasks(state).any(|txn| {
        txn.spec.goal() == Some(&Goal::Repair(Repair::Domain(domain)))
            && txn.task().is_some_and(|task| task.done.steps > 0)
    })
}
