//! Compares the marks and owner records of a block domain with the state, for a reconcile, a check and an audit.
//!
//! Work continues during a scan. So the comparison takes a state from before it and one from after it, and checks only
//! what is the same in both.

use crate::shared_storage::block;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::shared_storage::extents::Reuse;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::batches::batches;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::block::RecordPage;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::human::plural;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The most that the placements of one log entry weigh. A unit is a run, which takes at most 23 bytes.
pub const ENTRY_WEIGHT_MAX: usize = 4096;

/// The weight of a placement or a volume without its runs.
pub const ROW_WEIGHT: usize = 16;

/// What the LUNs have and the state does not.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Differences {
    /// The layout on the LUNs, if the state has another.
    pub layout: Option<BlockLayout>,
    /// What is wrong with the records of a volume. Garbage that cannot be restored is not compared.
    pub damaged: BTreeMap<(PlacementId, VolumeId), String>,
    /// What occupies space that the state has free; before a domain is mapped, that is everything. Of two claims to one
    /// slot or extent, the one that is more likely a disk's comes first.
    pub unmapped: Vec<RecordedPlacement>,
}

impl Differences {
    pub fn damaged_in(&self, placement: PlacementId) -> impl Iterator<Item = (VolumeId, &str)> {
        let from = self.damaged.range((placement, VolumeId::default())..);
        from.take_while(move |((of, _), _)| *of == placement).map(|((_, volume), words)| (*volume, words.as_str()))
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Record<'p> {
    Empty,
    Names(&'p Token),
    /// It changed between two pages.
    Contested,
    Damaged,
}

/// The pages of a scan, indexed.
struct Scan<'p> {
    layout: &'p BlockLayout,
    placements: Vec<&'p RecordedPlacement>,
    allocations: BTreeMap<Token, &'p Allocation>,
    broken: BTreeSet<Token>,
    /// By extent.
    records: Vec<Record<'p>>,
    /// The extents with a damaged record that no allocation has.
    ownerless: BTreeSet<u32>,
    /// The number of allocations whose records name each volume slot.
    slot_claims: BTreeMap<u32, u32>,
}

impl<'p> Scan<'p> {
    fn new(pages: &'p [RecordPage]) -> Option<Self> {
        let layout = &pages.last()?.layout;
        let placements: Vec<_> = pages.iter().flat_map(|page| &page.placements).collect();
        let allocations: BTreeMap<_, _> =
            placements.iter().flat_map(|found| recorded(found)).map(|allocation| (allocation.id, allocation)).collect();
        let broken = placements.iter().flat_map(|found| &found.broken).copied().collect();
        let mut records = vec![Record::Empty; layout.extents as usize];
        let mut slot_claims = BTreeMap::new();
        // The mark of a placement that is being deleted can name an allocation whose slot has another owner by now.
        for allocation in allocations.values().copied().filter(|allocation| !allocation.runs.is_empty()) {
            *slot_claims.entry(allocation.slot).or_default() += 1;
            for run in &allocation.runs {
                for record in covered(&mut records, *run) {
                    *record = if *record == Record::Empty { Record::Names(&allocation.id) } else { Record::Contested };
                }
            }
        }
        let mut ownerless = BTreeSet::new();
        for run in pages.iter().flat_map(|page| &page.damaged) {
            for (extent, record) in run.extents().zip(covered(&mut records, *run)) {
                if *record == Record::Empty {
                    ownerless.insert(extent);
                }
                *record = Record::Damaged;
            }
        }
        Some(Self { layout, placements, allocations, broken, records, ownerless, slot_claims })
    }

    /// Why the records do not describe this allocation with a length of `bytes`. Beyond that, records may be missing.
    fn damage(&self, allocation: &Allocation, bytes: u64, is_mapped: bool) -> Option<String> {
        let wrong_record = allocation.extents().find_map(|extent| {
            let wrong = match self.records.get(extent as usize) {
                Some(Record::Empty) => return None,
                Some(Record::Names(id)) if **id == allocation.id => return None,
                Some(Record::Names(_) | Record::Contested) => "names another volume",
                Some(Record::Damaged) => "is damaged",
                None => "is beyond the end of the LUNs",
            };
            Some(format!("the owner record of extent {extent} {wrong}"))
        });
        if wrong_record.is_some() {
            return wrong_record;
        }
        let Some(found) = self.allocations.get(&allocation.id).filter(|found| !found.runs.is_empty()) else {
            return Some("its owner records are missing".to_owned());
        };
        let count = found.extent_count();
        let needed = self.layout.extents_for(bytes);
        let is_recorded = |extent: &u32| self.records.get(*extent as usize) != Some(&Record::Empty);
        let has_same_extents = found.extents().take(needed as usize).eq(allocation.extents().take(needed as usize))
            && allocation.extents().filter(is_recorded).count() == count as usize;
        let is_slot_shared = self.slot_claims.get(&found.slot).is_some_and(|claims| *claims > 1);
        if self.broken.contains(&allocation.id) {
            Some("its owner records lack a position, or name one twice".to_owned())
        } else if count < needed {
            Some(format!("it uses {}, but has owner records for {count}", plural(needed.into(), "extent")))
        } else if !has_same_extents {
            Some("its owner records name other extents than the cluster has for it".to_owned())
        } else if found.slot != allocation.slot || (is_slot_shared && !is_mapped) {
            Some(format!("its metadata slot {} is claimed by another volume", found.slot))
        } else {
            None
        }
    }
}

fn covered<T>(by_extent: &mut [T], run: ExtentRange) -> &mut [T] {
    let end = by_extent.len().min(run.end() as usize);
    by_extent.get_mut(run.first as usize..end).unwrap_or_default()
}

fn recorded(found: &RecordedPlacement) -> impl Iterator<Item = &Allocation> {
    found.map.volumes.iter().map(|volume| &volume.allocation)
}

fn id_of(found: &RecordedPlacement) -> PlacementId {
    PlacementId::from_uuid(found.map.placement)
}

/// `before` must be older than the first page, and `after` newer than the last.
#[must_use]
pub fn compare(before: &State, after: &State, domain: DomainId, pages: &[RecordPage]) -> Differences {
    let (Some(scan), Some(layout)) = (Scan::new(pages), block::layout(after, domain)) else {
        return Differences::default();
    };
    let extends = |txn: &Txn| matches!(txn.spec, Spec::Domain(DomainChange::Extend { domain: id, .. } | DomainChange::Reduce { domain: id, .. }) if id == domain);
    let is_known = scan.layout == layout || block::layout(before, domain) == Some(scan.layout);
    let layout = (!is_known && !after.open_txns_from(0).any(extends)).then(|| scan.layout.clone());
    let (mut unmapped, unexplained) = if block::is_unmapped(before, domain) {
        (scan.placements.iter().copied().cloned().collect(), scan.ownerless.clone())
    } else {
        on_free_space(before, after, domain, &scan)
    };
    let garbage: BTreeSet<_> = after.garbage_in(domain).filter_map(|row| row.placement).collect();
    unmapped.sort_by_key(|found| {
        (!found.is_published, after.domain_of_placement(id_of(found)).is_none(), garbage.contains(&id_of(found)))
    });
    unmapped.extend(runs_of(unexplained).chunks(RANGES_MAX).map(|runs| without_owner(after, domain, runs)));
    Differences { layout, damaged: damaged_volumes(before, after, domain, &scan), unmapped }
}

/// Whether the catalog's length of the volume may include a guest's headroom, which a seal removes.
pub(crate) fn may_include_headroom(state: &State, volume: &Volume) -> bool {
    let may_be_unsealed = |disk: &Disk| {
        let is_written = state.attachments_of(disk.id).any(|attachment| attachment.access == Access::Write);
        let is_on_lun = state.domain_of(disk).is_some_and(|domain| domain.block.is_some());
        is_on_lun && (is_written || disk.unmeasured_since.is_some())
    };
    volume.format == Format::Qcow2 && state.disks.get(&volume.disk).is_some_and(may_be_unsealed)
}

fn damaged_volumes(
    before: &State,
    after: &State,
    domain: DomainId,
    scan: &Scan<'_>,
) -> BTreeMap<(PlacementId, VolumeId), String> {
    let is_mapped = !block::is_unmapped(before, domain);
    let garbage = after.garbage_in(domain).filter(|row| row.trash.is_none() || row.is_deletion_assigned());
    let garbage: BTreeSet<_> = garbage.filter_map(|row| row.placement).collect();
    let is_written = |state: &State, id| block::grants_on(state, id).any(|grant| grant.written == Some(id));
    let is_steady = |id| block::has_same_map(before, after, id) && !is_written(before, id) && !is_written(after, id);
    // The state has no allocation without an extent, so those are taken from the marks.
    let published = scan.placements.iter().filter(|found| found.is_published);
    let marked = published.flat_map(|found| recorded(found).map(move |allocation| (id_of(found), allocation)));
    let mut expected: Vec<_> = marked.filter(|(_, allocation)| !is_mapped || allocation.runs.is_empty()).collect();
    if is_mapped {
        for map in block::maps_in(after, domain) {
            expected.extend(block::allocations(after, map).map(|allocation| (map.placement, allocation)));
        }
        let is_in_use = |id| after.extent_maps.get(&id).is_some_and(|map| map.reuse != Reuse::Retired);
        expected.retain(|(id, _)| is_in_use(*id) && is_steady(*id));
    }
    let damage = |(placement, allocation): (PlacementId, &Allocation)| {
        let volume = VolumeId::from_uuid(allocation.volume);
        // In another placement, a volume with the same id can be another copy.
        let is_in_catalog = before.domain_of_placement(placement).is_some();
        // Accepted LUNs may be from before the volume grew.
        let has_known_length = is_in_catalog && !block::is_accepting(before, domain);
        let row = before.volumes.get(&volume).filter(|_| has_known_length);
        // A restored cluster does not know which volumes were sealed after its backup.
        let bytes = row.filter(|row| is_mapped || !may_include_headroom(before, row)).map_or(0, |row| row.file_size);
        Some(((placement, volume), scan.damage(allocation, bytes, is_mapped)?))
    };
    expected.into_iter().filter(|(id, _)| !garbage.contains(id)).filter_map(damage).collect()
}

/// The placements that the state does not know, with their free extents, and all other free extents that have a record.
fn on_free_space(
    before: &State,
    after: &State,
    domain: DomainId,
    scan: &Scan<'_>,
) -> (Vec<RecordedPlacement>, BTreeSet<u32>) {
    let mut is_free = vec![true; block::layout(after, domain).map_or(0, |layout| layout.extents) as usize];
    let mut placements = BTreeSet::new();
    let mut mark_slots = BTreeSet::new();
    let [earlier, later] = [before, after].map(|state| {
        placements.extend(state.garbage_in(domain).filter_map(|row| row.placement));
        let mut allocations = BTreeMap::new();
        for map in block::maps_in(state, domain) {
            placements.insert(map.placement);
            mark_slots.extend(map.slot);
            allocations.extend(block::allocations(state, map).map(|allocation| (allocation.id, allocation)));
        }
        // A host writes the records of an extension before it reports it.
        let reserved = block::reserves_in(state, domain).flat_map(|reserve| reserve.extents.runs());
        for run in allocations.values().flat_map(|own| &own.runs).chain(reserved) {
            covered(&mut is_free, *run).fill(false);
        }
        allocations
    });
    let is_free = |extent: &u32| is_free.get(*extent as usize) == Some(&true);
    // Such work may have begun and been deleted again between the two states.
    let is_recent = |token: Token| {
        token.epoch == after.meta.epoch && (before.applied_index() + 1..=after.applied_index()).contains(&token.index)
    };
    let mut unexplained: BTreeSet<u32> = scan.ownerless.iter().copied().filter(is_free).collect();
    let mut unknown = Vec::new();
    for found in scan.placements.iter().copied() {
        let id = id_of(found);
        let is_known = placements.contains(&id) || after.domain_of_placement(id).is_some() || is_recent(found.token);
        let mut volumes = Vec::new();
        for allocation in recorded(found).filter(|own| !is_recent(own.id) && earlier.get(&own.id) == later.get(&own.id))
        {
            let free = allocation.extents().filter(is_free);
            if is_known || later.contains_key(&allocation.id) {
                unexplained.extend(free);
            } else {
                let allocation = Allocation { runs: runs_of(free), ..*allocation };
                if !allocation.runs.is_empty() {
                    volumes.push(MappedVolume { allocation, users: 1 });
                }
            }
        }
        let slot = found.map.slot.filter(|slot| !mark_slots.contains(slot));
        if !is_known && (slot.is_some() || !volumes.is_empty()) {
            unknown.push(with_map(found, slot, volumes));
        }
    }
    (unknown, unexplained)
}

fn runs_of(extents: impl IntoIterator<Item = u32>) -> Vec<ExtentRange> {
    let mut joined = Allocation { id: Token::default(), volume: Uuid::nil(), slot: NO_SLOT, runs: Vec::new() };
    for extent in extents {
        joined.append(ExtentRange::one(extent));
    }
    joined.runs
}

fn with_map(found: &RecordedPlacement, slot: Option<u32>, volumes: Vec<MappedVolume>) -> RecordedPlacement {
    let map = PlacementMap { placement: found.map.placement, slot, volumes };
    RecordedPlacement { map, broken: Vec::new(), ..*found }
}

/// A placement for extents whose records are damaged or contradict a map, so that a garbage row can name them.
fn without_owner(state: &State, domain: DomainId, runs: &[ExtentRange]) -> RecordedPlacement {
    let first = runs.first().map_or(0, |run| run.first).to_be_bytes();
    let placement = PlacementId::derive("extents without an owner", &[domain.bytes(), &first]);
    let token = Token::adopted(placement);
    let allocation = Allocation { id: token, volume: Uuid::nil(), slot: NO_SLOT, runs: runs.to_vec() };
    let volumes = vec![MappedVolume { allocation, users: 1 }];
    let map = PlacementMap { placement: placement.uuid(), slot: None, volumes };
    RecordedPlacement { map, token, cluster: state.cluster_id().uuid(), is_published: false, broken: Vec::new() }
}

/// Whether an item of [`Differences::unmapped`] stands for records that no placement explains.
#[must_use]
pub fn is_unexplained(found: &RecordedPlacement) -> bool {
    recorded(found).any(|allocation| allocation.volume.is_nil())
}

/// What an item of [`Differences::unmapped`] is, for display.
#[must_use]
pub fn describe(found: &RecordedPlacement) -> String {
    let extents = plural(extent_count(found).into(), "extent");
    let RecordedPlacement { token, cluster, .. } = found;
    if is_unexplained(found) {
        let first = recorded(found).flat_map(Allocation::extents).next().unwrap_or(0);
        format!("damaged or contradictory owner records on {extents}, starting at extent {first}")
    } else if found.is_published {
        format!("a published placement of attempt {token} of cluster {cluster}, with {extents}")
    } else {
        format!("unfinished work of attempt {token} of cluster {cluster}, with {extents}")
    }
}

#[must_use]
pub fn extent_count(found: &RecordedPlacement) -> u32 {
    recorded(found).map(Allocation::extent_count).fold(0, u32::saturating_add)
}

/// Its share of [`ENTRY_WEIGHT_MAX`].
#[must_use]
pub fn weight(found: &RecordedPlacement) -> usize {
    ROW_WEIGHT + found.map.volumes.iter().map(volume_weight).sum::<usize>()
}

fn volume_weight(volume: &MappedVolume) -> usize {
    ROW_WEIGHT + volume.allocation.runs.len()
}

/// Splits a placement into chunks that each fit a log entry. Nearly every placement is one chunk.
#[must_use]
pub fn chunks(found: &RecordedPlacement) -> Vec<RecordedPlacement> {
    let parts = recorded(found).flat_map(|whole| {
        let part =
            |runs: &[ExtentRange]| MappedVolume { allocation: Allocation { runs: runs.to_vec(), ..*whole }, users: 1 };
        whole.runs.chunks(RANGES_MAX).map(part)
    });
    let mut chunks = batches(parts, ENTRY_WEIGHT_MAX - ROW_WEIGHT, volume_weight);
    // A mark without extents still occupies its slot.
    if chunks.is_empty() {
        chunks.push(Vec::new());
    }
    chunks.into_iter().map(|volumes| with_map(found, found.map.slot, volumes)).collect()
}
