//! Reads and writes a placement's stamp, which is the sector after the switch mark in its slot.

use super::mark::USED_BYTES;
use super::owner_record::seal_within;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::checksummed;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::SECTOR_BYTES;
use sdm_proto::stamp::Stamp;
use uuid::Uuid;

const KIND: &[u8; 8] = b"SDM_STMP";

fn block_of(slot: &Area) -> Area {
    Area::new(&slot.lun, slot.offset + USED_BYTES as u64, BLOCK_BYTES as u64)
}

/// The slot may have the stamp of an earlier owner.
pub(in crate::domain::block::disks) fn read_stamp(slot: &Area, placement: Uuid) -> Result<Option<Stamp>, DomainError> {
    let found = checksummed::decode::<(Uuid, Stamp)>(KIND, &block_of(slot).read()?[SECTOR_BYTES..]).valid();
    Ok(found.filter(|(of, _)| *of == placement).map(|(_, stamp)| stamp))
}

/// The switch mark in the same block was settled before the placement entered the catalog, and is written again as it is.
pub(in crate::domain::block::disks) fn write_stamp(
    slot: &Area,
    placement: Uuid,
    stamp: Stamp,
) -> Result<(), DomainError> {
    let mut bytes = block_of(slot).read()?;
    bytes.truncate(SECTOR_BYTES);
    bytes.extend(seal_within(KIND, &(placement, stamp), SECTOR_BYTES)?);
    bytes.truncate(BLOCK_BYTES);
    block_of(slot).write(&bytes)?;
    Ok(slot.lun.flush()?)
}
