//! Reads all marks, slots and owner records of a domain, and derives the maps of its placements. Read-only.

use super::formats::stamp::read_stamp;
use sdm_proto::stamp::Stamp;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::MappedVolume;
use sdm_proto::token::Token;
use uuid::Uuid;

use super::extent_file::ExtentFile;
use super::formats::mark::DiskProperties;
use super::formats::mark::Mark;
use super::formats::mark::MarkSlot;
use super::formats::owner_record::Creator;
use super::formats::owner_record::OwnerRecord;
use super::formats::owner_record::chunks;
use super::formats::slot::Slot;
use super::formats::slot::VolumeRecord;
use super::guests::switch_mark;
use super::volume_context::VolumeContext;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::MARK_BYTES;
use crate::domain::block::METADATA_BYTES;
use crate::domain::block::RECORD_BYTES;
use crate::domain::block::checksummed::Decoded;
use crate::domain::file::VolumeMetadata;
use sdm_host_io::order::FoundMetadata;

use sdm_host_io::order::VolumeRole;

pub(super) struct Scan {
    pub luns: Luns,
    volume_context: VolumeContext,
    pub placements: BTreeMap<Uuid, ScannedPlacement>,
    volumes: BTreeMap<Token, ScannedVolume>,
    /// The extents whose owner record is neither empty nor valid.
    pub damaged: Vec<ExtentRange>,
}

pub(super) struct ScannedPlacement {
    pub creator: Creator,
    pub slot: Option<u32>,
    pub publication: Publication,
    /// Base first. An allocation that left no record is omitted, because its slot may have another owner by now.
    allocations: Vec<Token>,
}

pub(super) enum Publication {
    Published(Box<Mark>, Option<DiskProperties>),
    /// Its volumes are complete and no mark names them, but a damaged mark may have. They must not become garbage.
    Uncertain,
    Unpublished,
}

pub(super) struct ScannedVolume {
    pub mapped: MappedVolume,
    pub record: Option<VolumeRecord>,
    pub metadata: Option<VolumeMetadata>,
    creator: Creator,
    /// It lacks a position, or has two extents for one.
    pub is_broken: bool,
    /// Only its slot names one of its extents.
    pub lacks_owner_record: bool,
    /// Positions and their extents.
    claims: Vec<(u32, u32)>,
}

impl ScannedVolume {
    fn new(id: Token, volume: Uuid, slot: u32, creator: Creator) -> Self {
        let mapped = MappedVolume { allocation: Allocation { id, volume, slot, runs: Vec::new() }, users: 0 };
        Self {
            mapped,
            record: None,
            metadata: None,
            creator,
            is_broken: false,
            lacks_owner_record: false,
            claims: Vec::new(),
        }
    }
}

impl Scan {
    pub fn read(luns: Luns, volume_context: &VolumeContext) -> Result<Self, DomainError> {
        let mut scan = Self {
            luns,
            volume_context: volume_context.clone(),
            placements: BTreeMap::new(),
            volumes: BTreeMap::new(),
            damaged: Vec::new(),
        };
        // Marks are written last, so the records of every mark that is read here are found below.
        let damaged_marks = scan.read_marks()?;
        let owned = scan.read_owner_records()?;
        scan.read_slots(owned)?;
        scan.order_extents();
        scan.link_marks();
        scan.link_unmarked(damaged_marks);
        Ok(scan)
    }

    /// Distrusts the extents without an owner record. On a LUN from another instant, they do not have the volume's data.
    pub fn strict(mut self) -> Self {
        for volume in self.volumes.values_mut() {
            volume.is_broken |= volume.lacks_owner_record;
        }
        self
    }

    /// Reads `count` adjacent entries, of which the first is at the start of `first`.
    pub fn read_table(
        volume_context: &VolumeContext,
        first: Option<Area>,
        (count, entry_bytes): (u32, u64),
        mut each: impl FnMut(u32, &[u8]),
    ) -> Result<(), DomainError> {
        let Some(first) = first else { return Ok(()) };
        let table = Area { bytes: u64::from(count) * entry_bytes, ..first };
        let mut indexes = 0..;
        for chunk in chunks(table) {
            volume_context.check_in()?;
            let bytes = chunk.read()?;
            for (entry, index) in bytes.chunks(entry_bytes as usize).zip(&mut indexes) {
                each(index, entry);
            }
        }
        Ok(())
    }

    /// Returns the damaged marks, each with its placement if that is still readable.
    fn read_marks(&mut self) -> Result<Vec<(u32, Option<Uuid>)>, DomainError> {
        let mut damaged = Vec::new();
        Self::read_table(
            &self.volume_context,
            self.luns.mark(0),
            (self.luns.layout().mark_slots, MARK_BYTES),
            |slot, bytes| {
                let MarkSlot { mark, properties } = MarkSlot::decode(bytes);
                match mark {
                    Decoded::Empty => {}
                    Decoded::Damaged => damaged.push((slot, properties.map(|properties| properties.placement))),
                    Decoded::Valid(mark) => {
                        let placement = mark.origin.placement;
                        let cluster = mark.origin.cluster;
                        let creator =
                            Creator { placement, token: mark.origin.token.parse().unwrap_or_default(), cluster };
                        let allocations = mark.volumes.iter().map(|marked| marked.allocation).collect();
                        let publication = Publication::Published(Box::new(mark), properties);
                        let found = ScannedPlacement { creator, slot: Some(slot), publication, allocations };
                        self.placements.insert(placement, found);
                    }
                }
            },
        )?;
        Ok(damaged)
    }

    /// Returns for each extent whether it has a valid record.
    fn read_owner_records(&mut self) -> Result<Vec<bool>, DomainError> {
        let mut owned = Vec::new();
        let domain = self.luns.domain();
        for (run, table) in self.luns.records(ExtentRange { first: 0, count: self.luns.layout().extents }) {
            Self::read_table(&self.volume_context, Some(table), (run.count, RECORD_BYTES), |index, block| {
                let extent = run.first + index;
                let record = OwnerRecord::decode(block);
                owned.push(matches!(record, Decoded::Valid(record) if record.domain == domain));
                match record {
                    Decoded::Empty => {}
                    Decoded::Valid(record) if record.domain == domain => {
                        let new = || ScannedVolume::new(record.allocation, record.volume, record.slot, record.creator);
                        let volume = self.volumes.entry(record.allocation).or_insert_with(new);
                        volume.claims.push((record.position, extent));
                    }
                    Decoded::Valid(_) | Decoded::Damaged => match self.damaged.last_mut() {
                        Some(last) if last.end() == extent => last.count += 1,
                        _ => self.damaged.push(ExtentRange::one(extent)),
                    },
                }
            })?;
        }
        Ok(owned)
    }

    /// The runs in a slot stand in for the owner records that are damaged or missing.
    fn read_slots(&mut self, mut owned: Vec<bool>) -> Result<(), DomainError> {
        let mut unrecorded = BTreeMap::new();
        let entries = (self.luns.layout().volume_slots, METADATA_BYTES);
        Self::read_table(&self.volume_context, self.luns.metadata(0), entries, |index, bytes| {
            let Slot { metadata, record, runs } = Slot::decode(bytes);
            let Decoded::Valid(record) = record else {
                if let Some(metadata) = metadata {
                    unrecorded.insert(index, metadata);
                }
                return;
            };
            let new = || ScannedVolume::new(record.allocation, record.volume, index, record.creator);
            let volume = self.volumes.entry(record.allocation).or_insert_with(new);
            volume.record = Some(record);
            volume.metadata = metadata;
            volume.creator = record.creator;
            for (position, extent) in (0..record.extents(&self.luns)).zip(runs.iter().flat_map(|run| run.extents())) {
                if let Some(is_owned) = owned.get_mut(extent as usize)
                    && !*is_owned
                {
                    *is_owned = true;
                    volume.lacks_owner_record = true;
                    volume.claims.push((position, extent));
                }
            }
        })?;
        for volume in self.volumes.values_mut().filter(|volume| volume.record.is_none()) {
            volume.metadata = unrecorded.remove(&volume.mapped.allocation.slot);
        }
        Ok(())
    }

    fn order_extents(&mut self) {
        for volume in self.volumes.values_mut() {
            let mut claims = std::mem::take(&mut volume.claims);
            claims.sort_unstable();
            // Positions beyond the length hold no data, so a gap among them does no harm.
            let used = volume.record.map_or(claims.len() as u32, |record| record.extents(&self.luns));
            let positions = claims.iter().map(|(position, _)| *position);
            volume.is_broken = !positions.filter(|position| *position < used).eq(0..used);
            let removed = &self.luns.layout().removed;
            volume.is_broken |= claims.iter().any(|(_, extent)| removed.overlaps(ExtentRange::one(*extent)));
            for (_, extent) in claims {
                volume.mapped.allocation.append(ExtentRange::one(extent));
            }
        }
    }

    fn link_marks(&mut self) {
        for placement in self.placements.values_mut() {
            placement.allocations.retain(|id| self.volumes.contains_key(id));
            for id in &placement.allocations {
                let Some(volume) = self.volumes.get_mut(id) else { continue };
                volume.mapped.users += 1;
                // The attempt was not committed, and its successor has taken the volume and may be rewriting it.
                if volume.record.is_some_and(|record| record.creator.token > placement.creator.token) {
                    placement.publication = Publication::Unpublished;
                }
            }
        }
    }

    /// Lists the allocations that no mark names under their creators.
    fn link_unmarked(&mut self, mut damaged_marks: Vec<(u32, Option<Uuid>)>) {
        let mut unmarked: Vec<_> = self.volumes.iter_mut().filter(|(_, volume)| volume.mapped.users == 0).collect();
        unmarked.sort_by_key(|(_, volume)| volume.metadata.as_ref().map(|metadata| metadata.sequence));
        let mut uncertain = BTreeSet::new();
        for (id, volume) in unmarked {
            let creator = volume.creator;
            let publication = Publication::Unpublished;
            let new = ScannedPlacement { creator, slot: None, publication, allocations: Vec::new() };
            self.placements.entry(creator.placement).or_insert(new).allocations.push(*id);
            volume.mapped.users = 1;
            if volume.metadata.is_some() && !damaged_marks.is_empty() {
                uncertain.insert(creator.placement);
            }
        }
        // The newest one is the most likely to have had a mark that names no placement any more.
        let mut placements: Vec<_> = self.placements.iter_mut().collect();
        placements.sort_by_key(|(_, placement)| Reverse(placement.creator.token));
        for (id, placement) in placements {
            if uncertain.contains(id) && placement.slot.is_none() {
                // With a slot, a projection can write its mark again.
                let position = |named| damaged_marks.iter().position(|(_, placement)| *placement == named);
                let index = position(Some(*id)).or_else(|| position(None));
                if let Some(index) = index {
                    let (slot, _) = damaged_marks.remove(index);
                    placement.slot = Some(slot);
                }
                placement.publication = Publication::Uncertain;
            }
        }
    }

    /// Base first.
    pub fn volumes_of<'s>(&'s self, placement: &'s ScannedPlacement) -> impl Iterator<Item = &'s ScannedVolume> {
        placement.allocations.iter().filter_map(|id| self.volumes.get(id))
    }

    pub fn stamp(&self, placement: Uuid) -> Result<Option<Stamp>, DomainError> {
        let slot = self.placements.get(&placement).and_then(|found| found.slot);
        let Some(area) = slot.and_then(|slot| self.luns.mark(slot)) else { return Ok(None) };
        read_stamp(&area, placement)
    }

    /// Whether a guest has switched to the placement. `None` if it was not built for a running one.
    pub fn has_switched(&self, placement: Uuid) -> Result<Option<bool>, DomainError> {
        let Some(found) = self.placements.get(&placement) else { return Ok(None) };
        let area = found.slot.and_then(|slot| self.luns.mark(slot));
        let (Publication::Published(mark, _), Some(area)) = (&found.publication, area) else { return Ok(None) };
        Ok(switch_mark::has_switched(&area, placement)?.or(mark.origin.mirror_target.then_some(false)))
    }

    /// Opens a volume for reading. The error says what is wrong with it.
    pub fn file(&self, volume: &ScannedVolume) -> Result<ExtentFile, &'static str> {
        match volume.record {
            None => Err("its volume record is damaged"),
            Some(_) if volume.is_broken => Err("the owner records of its extents are incomplete"),
            Some(record) => Ok(ExtentFile::new(&self.luns, &self.volume_context, &volume.mapped, record)),
        }
    }

    /// Describes a volume as a part of this placement. Its `.meta` may describe it as a part of another one.
    pub fn metadata(&self, placement: &ScannedPlacement, volume: &ScannedVolume) -> Option<FoundMetadata> {
        let stored = volume.metadata.as_ref();
        let Publication::Published(mark, properties) = &placement.publication else {
            return stored.cloned().map(FoundMetadata::from);
        };
        let index = mark.volumes.iter().position(|marked| marked.allocation == volume.mapped.allocation.id)?;
        let marked = mark.volumes.get(index)?;
        let report = mark.origin.volumes.get(index)?;
        let leaf = self.volumes_of(placement).last().and_then(|leaf| leaf.metadata.clone()).map(FoundMetadata::from);
        let (name, disk_description, is_leaf_illegal) =
            leaf.map(|leaf| (leaf.disk_name, leaf.disk_description, leaf.illegal)).unwrap_or_default();
        let is_shared = match properties {
            Some(properties) => properties.is_shared(index),
            None => stored.is_some_and(|stored| stored.role == VolumeRole::Shared),
        };
        let is_leaf = index + 1 == mark.volumes.len();
        let role = if is_shared {
            VolumeRole::Shared
        } else if is_leaf {
            VolumeRole::Leaf
        } else {
            VolumeRole::Internal
        };
        Some(FoundMetadata {
            format: marked.format,
            virtual_bytes: stored.map_or(report.virtual_bytes, |stored| stored.virtual_bytes),
            parent: marked.parent,
            sequence: index as u32 + 1,
            role,
            illegal: properties.as_ref().map_or(is_leaf_illegal, |properties| properties.is_illegal(index)),
            preallocated: marked.preallocated,
            disk_name: properties.as_ref().map_or(name, |properties| properties.name.clone()),
            disk_description,
            layer_name: marked.name.clone(),
            committed: stored.and_then(VolumeMetadata::committed),
        })
    }
}
