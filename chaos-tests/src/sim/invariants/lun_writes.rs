//! Checks each write to a LUN against the committed state, in the step in which it arrives:
//!
//! - An extent, its owner record and a volume's slots are written only for the allocation that owns them.
//! - An extent of a reserve and its record are written only by the reserve's host, or by a seal.
//! - A mark is written only for the placement that owns its slot.
//! - No attempt writes an allocation after a later attempt has.
//! - A removal wipes its LUN only while that LUN is draining, and no volume and no reserve has one of its extents.
//! - A detach or an attach writes those places only while the domain is not active. Nothing else writes a detached LUN.

use super::aborted_merges::AbortedMerges;
use super::fencing::OrderLabel;
use crate::history::Guarantee;
use crate::sim::shared::Shared;
use crate::sim::storage::lun::ArrivedWrite;
use futures_util::FutureExt;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::ExtentRange;
use sdm_proto::ids::DomainId;
use sdm_proto::token::Token;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_storage_worker::domain::block::Area;
use sdm_storage_worker::domain::block::Luns;
use sdm_test_worker::SimulatedStorage;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

/// The unit in which the writers of an extent are recorded.
const BLOCK_BYTES: u64 = 4096;

/// A part of a LUN that has an owner.
#[derive(Clone, Copy, Debug)]
enum Place {
    Extent(u32),
    Record(u32),
    Metadata(u32),
    Lease(u32),
    Mark(u32),
}

impl Place {
    fn is_reserved_for(self, state: &State, domain: DomainId, by: &OrderLabel) -> bool {
        let (Place::Extent(extent) | Place::Record(extent)) = self else { return false };
        let is_writer = |worker| state.workers.get(&worker).is_some_and(|row| row.identity.name.as_str() == by.worker);
        let mut reserves =
            block::reserves_in(state, domain).filter(|row| row.extents.contains(ExtentRange::one(extent)));
        reserves.any(|reserve| is_writer(reserve.worker) || by.sealed_reserve.contains(ExtentRange::one(extent)))
    }

    fn belongs_to(self, allocation: &Allocation) -> bool {
        match self {
            Place::Extent(extent) | Place::Record(extent) => allocation.extents().any(|own| own == extent),
            Place::Metadata(slot) | Place::Lease(slot) => allocation.slot == slot,
            Place::Mark(_) => false,
        }
    }
}

#[derive(Debug, Default)]
pub struct LunWriters {
    /// Where everything is in each domain, and the number of extents that this covers.
    places: BTreeMap<DomainId, (u32, Vec<(Place, Area)>)>,
    /// The allocation for which each block of each extent was last written.
    blocks: BTreeMap<(DomainId, u32), BTreeMap<u64, Token>>,
    /// The latest attempt that wrote each allocation.
    attempts: BTreeMap<Token, Token>,
    /// The LUNs of domains whose detach has begun.
    handed_over: BTreeSet<String>,
    /// The allocations that another attempt knew while they were written or sealed. Their spare extents then stay, without records.
    pub may_keep_spare: BTreeSet<Token>,
    pub aborted_merges: AbortedMerges,
}

/// Opens the LUNs of a domain without faults.
pub fn open_luns(files: &SimulatedStorage, layout: &BlockLayout) -> Result<Luns, String> {
    let devices: Vec<PathBuf> = layout.luns.iter().map(|lun| PathBuf::from(&lun.path)).take(1).collect();
    let opened = Luns::open_unowned(files, &devices).now_or_never().ok_or("the simulated driver waits")?;
    opened.map_err(|error| error.to_string())
}

fn places_of(luns: &Luns, layout: &BlockLayout) -> Vec<(Place, Area)> {
    let record = |extent| luns.records(ExtentRange::one(extent)).pop().map(|(_, area)| area);
    let extents = (0..layout.extents).flat_map(|n| [(Place::Extent(n), luns.extent(n)), (Place::Record(n), record(n))]);
    let slots = (0..layout.volume_slots)
        .flat_map(|n| [(Place::Metadata(n), luns.metadata(n)), (Place::Lease(n), luns.lease(n))]);
    let marks = (0..layout.mark_slots).map(|n| (Place::Mark(n), luns.mark(n)));
    extents.chain(slots).chain(marks).filter_map(|(place, area)| Some((place, area?))).collect()
}

fn require_drained(state: &State, domain: DomainId, path: &str) -> Result<(), String> {
    let row = block::row(state, domain).ok_or("the domain has no LUNs")?;
    let lun = row.layout.luns.iter().find(|lun| lun.path == path);
    let closed = lun.and_then(|lun| row.closed_lun(&lun.wwid)).ok_or("an active LUN was wiped")?;
    let allocations = block::maps_in(state, domain).flat_map(|map| block::allocations(state, map));
    let allocated = allocations.flat_map(|allocation| &allocation.runs);
    let reserved = block::reserves_in(state, domain).flat_map(|reserve| reserve.extents.runs());
    match allocated.chain(reserved).find(|run| closed.extents.overlaps(**run)) {
        Some(run) => Err(format!("a LUN was wiped while {run:?} had an owner")),
        None => Ok(()),
    }
}

/// Checks the writes of the last step.
pub fn check(shared: &Shared) {
    let arrived = shared.storage.lun_writes.take_arrived();
    let Some(view) = (!arrived.is_empty()).then(|| shared.applied.newest()).flatten() else { return };
    for write in arrived {
        let ArrivedWrite { lun, range, by, is_late, .. } = &write;
        shared.storage.journal.note_lun_write(by, lun, range);
        let is_closed = view
            .state
            .grants
            .values()
            .any(|grant| Some(grant.attempt) == by.attempt && block::is_closed(&view.state, grant));
        shared.coverage().add("lun-writes-of-closed-attempts", u64::from(is_closed));
        shared.coverage().add("late-lun-writes", u64::from(*is_late));
        if let Err(why) = shared.lun_writers().check_write(shared, &view.state, &write) {
            shared.violated(Guarantee::Fenced, format!("{why}: {write:?}"));
        }
    }
}

impl LunWriters {
    /// Call when the cluster returns to an earlier state, which has fewer LUNs and may issue tokens again.
    pub fn forget_attempts(&mut self) {
        self.places.clear();
        self.attempts.clear();
    }

    fn check_write(&mut self, shared: &Shared, state: &State, write: &ArrivedWrite) -> Result<(), String> {
        let has_lun = |id: DomainId| {
            let layout = block::layout(state, id)?;
            layout.luns.iter().any(|lun| lun.path == write.lun).then_some((id, layout))
        };
        // A LUN has no owners until a creation or an extension has committed.
        let Some((domain, layout)) = state.domains.values().find_map(|domain| has_lun(domain.id)) else {
            let is_stray = self.handed_over.contains(&write.lun) && !write.by.changes_domain();
            return if is_stray { Err("a detached domain was written".to_owned()) } else { Ok(()) };
        };
        // Guests continue to write before a restored cluster has read the owners.
        if write.by.serves_guest() && block::is_unmapped(state, domain) {
            return Ok(());
        }
        if write.by.removed_lun.as_ref() == Some(&write.lun) {
            return require_drained(state, domain, &write.lun);
        }
        if write.by.changes_domain() && state.domains.get(&domain).is_some_and(|row| !row.state.is_active()) {
            // An attach derives a new layout.
            self.places.remove(&domain);
            self.handed_over.extend(layout.luns.iter().map(|lun| lun.path.clone()));
            return Ok(());
        }
        let (extents, places) = self.places.entry(domain).or_default();
        if *extents < layout.extents {
            (*extents, *places) = (layout.extents, places_of(&open_luns(&shared.storage.files, layout)?, layout));
        }
        let overlap = |(place, area): &(Place, Area)| {
            let within = |at: u64| at.saturating_sub(area.offset).min(area.bytes);
            let range = within(write.range.start)..within(write.range.end);
            (!range.is_empty() && area.lun.path() == write.lun).then_some((*place, range))
        };
        let touched: Vec<_> = places.iter().filter_map(overlap).collect();
        touched
            .into_iter()
            .try_for_each(|(place, range)| self.check_place(shared, state, (domain, place), range, write))
    }

    fn check_place(
        &mut self,
        shared: &Shared,
        state: &State,
        (domain, place): (DomainId, Place),
        range: Range<u64>,
        ArrivedWrite { by, switched, .. }: &ArrivedWrite,
    ) -> Result<(), String> {
        if let Place::Mark(slot) = place {
            let owner =
                block::maps_in(state, domain).find(|map| map.slot == Some(slot)).map(|map| map.placement.uuid());
            // An order that finishes an interrupted switch has its map from the host's note.
            let is_own = match switched {
                Some(_) => *switched == owner,
                None => owner.is_some_and(|owner| {
                    by.maps.iter().any(|map| map.placement == owner) || by.may_stamp(&owner.to_string())
                }),
            };
            return if is_own { Ok(()) } else { Err(format!("{place:?} was written while its owner was {owner:?}")) };
        }
        let mut allocations = block::maps_in(state, domain).flat_map(|map| block::allocations(state, map));
        let owner = allocations.find(|allocation| place.belongs_to(allocation)).map(|allocation| allocation.id);
        let own = by.maps.iter().flat_map(|map| &map.volumes).map(|volume| volume.allocation.id);
        let is_own = |id: &Token| Some(*id) == owner || place.is_reserved_for(state, domain, by);
        let Some(allocation) = own.filter(|id| Some(*id) == owner).chain(by.allocations.iter().copied()).find(is_own)
        else {
            return Err(format!("{place:?} was written while its owner was {owner:?}"));
        };
        let Place::Extent(extent) = place else { return Ok(()) };
        shared.coverage().count("extent-writes-checked");
        let blocks = self.blocks.entry((domain, extent)).or_default();
        let is_reused = !blocks.is_empty() && !blocks.values().any(|last| *last == allocation);
        shared.coverage().add("extents-reused", u64::from(is_reused));
        blocks.extend((range.start / BLOCK_BYTES..range.end / BLOCK_BYTES).map(|block| (block, allocation)));
        let Some(attempt) = by.attempt else { return Ok(()) };
        let latest = self.attempts.entry(allocation).or_insert(attempt);
        *latest = attempt.max(*latest);
        if attempt < *latest { Err(format!("{place:?} was written after attempt {latest} had begun")) } else { Ok(()) }
    }

    /// Fails unless the first `bytes` of this extent were written for this allocation.
    pub fn require_written(&self, domain: DomainId, extent: u32, allocation: Token, bytes: u64) -> Result<(), String> {
        let writer = |block| self.blocks.get(&(domain, extent))?.get(&block).copied();
        match (0..bytes.div_ceil(BLOCK_BYTES)).find(|block| writer(*block) != Some(allocation)) {
            Some(block) => Err(format!("block {block} of extent {extent} has the bytes of {:?}", writer(block))),
            None => Ok(()),
        }
    }
}
