//! Defines the owner record of an extent, and locates and writes the records of an allocation.

use std::collections::BTreeSet;
use std::ops::Range;

use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::RECORD_BYTES;
use crate::domain::block::checksummed;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::disks::SECTOR_BYTES;
use crate::domain::block::disks::VolumeError;

const KIND: &[u8; 8] = b"SDM_EXTN";

/// Tables are read and written in chunks of this size.
const CHUNK_BYTES: u64 = 1 << 20;

/// The attempt that wrote something, and the placement that it was to become.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::domain::block::disks) struct Creator {
    pub placement: Uuid,
    pub token: Token,
    pub cluster: Uuid,
}

/// LUNs store this type, so never rename a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::domain::block::disks) struct OwnerRecord {
    pub domain: Uuid,
    pub allocation: Token,
    pub volume: Uuid,
    pub slot: u32,
    /// Counts the extents of the volume from 0.
    pub position: u32,
    pub creator: Creator,
}

impl OwnerRecord {
    pub fn encode(&self) -> Result<Vec<u8>, VolumeError> {
        seal_within(KIND, self, SECTOR_BYTES)
    }

    pub fn decode(block: &[u8]) -> Decoded<Self> {
        checksummed::decode(KIND, &block[..SECTOR_BYTES])
    }
}

/// Splits a table or an extent into areas that are small enough to read at once.
pub(in crate::domain::block::disks) fn chunks(table: Area) -> impl Iterator<Item = Area> {
    let starts = (0..table.bytes).step_by(CHUNK_BYTES as usize);
    starts.map(move |start| Area::new(&table.lun, table.offset + start, CHUNK_BYTES.min(table.bytes - start)))
}

/// Reads the valid records of these extents.
fn visit_records(luns: &Luns, run: ExtentRange, mut visit: impl FnMut(OwnerRecord)) -> Result<(), DomainError> {
    for area in luns.records(run).into_iter().flat_map(|(_, table)| chunks(table)) {
        let bytes = area.read()?;
        bytes
            .as_chunks::<{ RECORD_BYTES as usize }>()
            .0
            .iter()
            .filter_map(|block| OwnerRecord::decode(block).valid())
            .for_each(&mut visit);
    }
    Ok(())
}

/// The number of extents that claim the same position of the same allocation. It reads all records of the domain.
pub(in crate::domain::block::disks) fn count_records(luns: &Luns, record: &OwnerRecord) -> Result<usize, DomainError> {
    let mut count = 0;
    visit_records(luns, ExtentRange { first: 0, count: luns.layout().extents }, |other| {
        count += usize::from((other.allocation, other.position) == (record.allocation, record.position));
    })?;
    Ok(count)
}

/// The volumes that the records of these extents name.
pub(in crate::domain::block) fn recorded_volumes(
    luns: &Luns,
    extents: &ExtentSet,
) -> Result<BTreeSet<Uuid>, DomainError> {
    let mut volumes = BTreeSet::new();
    for run in extents.runs() {
        visit_records(luns, *run, |record| _ = volumes.insert(record.volume))?;
    }
    Ok(volumes)
}

/// The extents at these positions of an allocation.
pub(in crate::domain::block::disks) fn runs_at(allocation: &Allocation, positions: Range<u32>) -> Vec<ExtentRange> {
    let mut runs = Vec::new();
    let mut next = 0_u32;
    for run in &allocation.runs {
        let first = next;
        next = next.saturating_add(run.count);
        let start = first.max(positions.start);
        let end = next.min(positions.end);
        if start < end {
            runs.push(ExtentRange { first: run.first.saturating_add(start - first), count: end - start });
        }
    }
    runs
}

/// The records at these positions of an allocation, in that order.
pub(in crate::domain::block::disks) fn record_areas(
    luns: &Luns,
    allocation: &Allocation,
    positions: Range<u32>,
) -> Result<Vec<Area>, VolumeError> {
    let tables = runs_at(allocation, positions.clone()).into_iter().flat_map(|run| luns.records(run));
    let areas: Vec<Area> = tables.flat_map(|(_, table)| chunks(table)).collect();
    if areas.iter().map(|area| area.bytes / RECORD_BYTES).sum::<u64>() != positions.len() as u64 {
        return Err(VolumeError::BadOrder(format!("an extent of volume {} does not exist", allocation.volume)));
    }
    Ok(areas)
}

/// The caller has checked that these records are not foreign.
pub(in crate::domain::block::disks) fn write_records(
    luns: &Luns,
    allocation: &Allocation,
    mut positions: Range<u32>,
    creator: Creator,
) -> Result<(), DomainError> {
    let domain = luns.domain();
    let &Allocation { id, volume, slot, .. } = allocation;
    for area in record_areas(luns, allocation, positions.clone())? {
        let mut bytes = Vec::new();
        for position in positions.by_ref().take((area.bytes / RECORD_BYTES) as usize) {
            let record = OwnerRecord { domain, allocation: id, volume, slot, position, creator };
            bytes.extend(record.encode()?);
        }
        area.write(&bytes)?;
    }
    Ok(())
}

pub(in crate::domain::block::disks) fn seal_within(
    kind: &[u8; 8],
    value: &impl Serialize,
    bytes_max: usize,
) -> Result<Vec<u8>, VolumeError> {
    let too_large = || VolumeError::BadOrder(format!("a record needs more than {bytes_max} bytes"));
    checksummed::encode(kind, value, bytes_max).ok_or_else(too_large)
}
