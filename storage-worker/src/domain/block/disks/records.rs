//! Reads the slot and the owner records of one allocation, and compares them with its map.

use std::collections::BTreeSet;
use std::ops::Range;

use sdm_proto::block::Allocation;
use sdm_proto::block::NO_SLOT;
use uuid::Uuid;

use super::VolumeError;
use super::formats::owner_record::Creator;
use super::formats::owner_record::OwnerRecord;
use super::formats::owner_record::count_records;
use super::formats::owner_record::record_areas;
use super::formats::slot::Slot;
use super::formats::slot::VolumeRecord;
use crate::domain::DomainError;
use crate::domain::block::Luns;
use crate::domain::block::RECORD_BYTES;
use crate::domain::block::checksummed::Decoded;

/// What an owner record means for the allocation that has its extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    Empty,
    Own(Creator),
    /// It names another position. Beyond the volume's length that is harmless: a power failure lost the record before
    /// it, and a scan then closed the gap.
    Misplaced,
    Damaged,
    /// It names another allocation, for example after a fenced host's late write.
    Foreign(OwnerRecord),
}

impl Claim {
    /// Whether only a projection or a deletion may overwrite it.
    pub fn is_stray(&self) -> bool {
        matches!(self, Self::Damaged | Self::Foreign(_))
    }

    /// Whether another volume on the LUN needs it. A late write leaves the record of a deleted volume, or a second record.
    pub fn is_of_other_volume(&self, luns: &Luns) -> Result<bool, DomainError> {
        let Self::Foreign(record) = self else { return Ok(false) };
        if record.domain != luns.domain() || luns.metadata(record.slot).is_none() {
            return Ok(false);
        }
        let volume = Slot::read(luns, record.slot)?.record.valid();
        let is_used = volume
            .is_some_and(|volume| volume.allocation == record.allocation && record.position < volume.extents(luns));
        Ok(is_used && count_records(luns, record)? == 1)
    }
}

/// Whether a record is absent, or is another one's. Damage does not count.
pub(super) fn is_lacking<T>(record: Decoded<T>, is_own: impl FnOnce(T) -> bool) -> bool {
    match record {
        Decoded::Empty => true,
        Decoded::Valid(value) => !is_own(value),
        Decoded::Damaged => false,
    }
}

pub(super) fn read_claims(
    luns: &Luns,
    allocation: &Allocation,
    positions: Range<u32>,
) -> Result<Vec<Claim>, DomainError> {
    let mut claims = Vec::new();
    let own = (luns.domain(), allocation.id, allocation.volume);
    for area in record_areas(luns, allocation, positions.clone())? {
        for block in area.read()?.chunks(RECORD_BYTES as usize) {
            let position = positions.start + claims.len() as u32;
            claims.push(match OwnerRecord::decode(block) {
                Decoded::Empty => Claim::Empty,
                Decoded::Damaged => Claim::Damaged,
                Decoded::Valid(record) if (record.domain, record.allocation, record.volume) != own => {
                    Claim::Foreign(record)
                }
                Decoded::Valid(record) if record.position != position => Claim::Misplaced,
                Decoded::Valid(record) => Claim::Own(record.creator),
            });
        }
    }
    Ok(claims)
}

/// `claims` begin at the position `first`.
pub(super) fn require_no_stray(allocation: &Allocation, first: u32, claims: &[Claim]) -> Result<(), VolumeError> {
    require_no_foreign(allocation, first, claims)?;
    match (first..).zip(claims).find(|(_, claim)| **claim == Claim::Damaged) {
        Some((position, _)) => Err(VolumeError::Damaged(record_name(allocation, position))),
        None => Ok(()),
    }
}

fn require_no_foreign(allocation: &Allocation, first: u32, claims: &[Claim]) -> Result<(), VolumeError> {
    for (position, claim) in (first..).zip(claims) {
        if let Claim::Foreign(record) = claim {
            let owner = format!("volume {} of placement {}", record.volume, record.creator.placement);
            return Err(VolumeError::Foreign { what: record_name(allocation, position), owner });
        }
    }
    Ok(())
}

/// Fails if the allocation's slot or one of its extents belongs to another volume that exists on the LUN.
pub(super) fn require_no_other_volume(luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
    if allocation.slot != NO_SLOT {
        require_own_slot(&Slot::read(luns, allocation.slot)?, allocation)?;
    }
    for (position, claim) in (0..).zip(read_claims(luns, allocation, 0..allocation.extent_count())?) {
        if claim.is_of_other_volume(luns)? {
            require_no_foreign(allocation, position, &[claim])?;
        }
    }
    Ok(())
}

/// The other volumes on the LUN that have the allocation's slot or one of its extents.
pub(super) fn other_volumes(luns: &Luns, allocation: &Allocation) -> Result<BTreeSet<Uuid>, DomainError> {
    let mut volumes = BTreeSet::new();
    if allocation.slot != NO_SLOT {
        let record = Slot::read(luns, allocation.slot)?.record.valid();
        volumes.extend(record.filter(|record| record.allocation != allocation.id).map(|record| record.volume));
    }
    for claim in read_claims(luns, allocation, 0..allocation.extent_count())? {
        if let Claim::Foreign(record) = claim
            && !volumes.contains(&record.volume)
            && claim.is_of_other_volume(luns)?
        {
            volumes.insert(record.volume);
        }
    }
    Ok(volumes)
}

fn require_own_slot(slot: &Slot, allocation: &Allocation) -> Result<(), VolumeError> {
    match slot.record {
        Decoded::Valid(record) if (record.allocation, record.volume) != (allocation.id, allocation.volume) => {
            let what = format!("the slot {} of volume {}", allocation.slot, allocation.volume);
            let owner = format!("volume {} of placement {}", record.volume, record.creator.placement);
            Err(VolumeError::Foreign { what, owner })
        }
        Decoded::Valid(_) | Decoded::Empty | Decoded::Damaged => Ok(()),
    }
}

fn record_name(allocation: &Allocation, position: u32) -> String {
    let extent = allocation.extents().nth(position as usize).unwrap_or_default();
    format!("the owner record of extent {extent} (position {position} of volume {})", allocation.volume)
}

/// What the LUN says about an allocation. Only a record beyond the volume's length can name another one.
pub(super) struct Records<'a> {
    luns: &'a Luns,
    pub allocation: &'a Allocation,
    pub slot: Slot,
    /// By position.
    pub claims: Vec<Claim>,
}

impl<'a> Records<'a> {
    pub fn read(luns: &'a Luns, allocation: &'a Allocation) -> Result<Self, DomainError> {
        let mut slot = Slot::read(luns, allocation.slot)?;
        // A guest's host may have extended the volume since the order was derived.
        if let Decoded::Valid(record @ VolumeRecord { before_guest: Some(_), .. }) = &mut slot.record {
            *record = record.with_length(record.bytes.min(luns.layout().bytes_of(allocation.extent_count())));
        }
        require_own_slot(&slot, allocation)?;
        let claims = read_claims(luns, allocation, 0..allocation.extent_count())?;
        let used = if let Decoded::Valid(record) = slot.record { record.extents(luns) as usize } else { claims.len() };
        require_no_foreign(allocation, 0, &claims[..used.min(claims.len())])?;
        Ok(Self { luns, allocation, slot, claims })
    }

    /// The highest position that has a record, plus one.
    pub fn owner_records_end(&self) -> u32 {
        self.claims.iter().rposition(|claim| *claim != Claim::Empty).map_or(0, |position| position as u32 + 1)
    }

    /// Whether the volume was never written, or is deleted.
    pub fn is_empty(&self) -> bool {
        self.slot.record == Decoded::Empty && self.owner_records_end() == 0
    }

    /// The claims of the extents that hold the volume's bytes. Fails if the map has other extents there.
    pub fn claims_within(&self, record: &VolumeRecord) -> Result<&[Claim], VolumeError> {
        if self.allocation.runs.iter().any(|run| self.luns.layout().removed.overlaps(*run)) {
            return Err(VolumeError::Lost(format!("volume {} had data on a LUN that is lost", self.allocation.volume)));
        }
        let claims = self.claims.get(..record.extents(self.luns) as usize);
        claims.filter(|claims| !claims.contains(&Claim::Misplaced)).ok_or_else(|| {
            VolumeError::Lost(format!("extents of volume {} are missing or out of order", self.allocation.volume))
        })
    }

    /// The volume record, if all records within its length are as they should be.
    pub fn verified(&self) -> Result<VolumeRecord, VolumeError> {
        let Decoded::Valid(record) = self.slot.record else {
            return Err(VolumeError::Damaged(format!("the record of volume {}", self.allocation.volume)));
        };
        let claims = self.claims_within(&record)?;
        if let Some(position) = claims.iter().position(|claim| *claim == Claim::Empty) {
            return Err(VolumeError::Damaged(record_name(self.allocation, position as u32)));
        }
        require_no_stray(self.allocation, 0, claims).map(|()| record)
    }
}
