//! Reads and writes the sector of a placement's slot that records whether a guest has switched to it.
//!
//! A LUN has no exclusive write. The cluster accepts one reading after QEMU has ended, and a mark that lands later
//! changes nothing, because that guest never resumed.

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::checksummed;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::SECTOR_BYTES;
use crate::domain::block::disks::formats::mark::USED_BYTES;
use crate::domain::block::disks::formats::owner_record::seal_within;
use crate::domain::interface::SwitchMark;
use crate::domain::interface::Winner;
use tonic::async_trait;
use uuid::Uuid;

const KIND: &[u8; 8] = b"SDM_SWCH";

pub(in crate::domain::block::disks) struct BlockSwitchMark {
    pub slot: Area,
    pub placement: Uuid,
    pub wanted: Winner,
}

fn block_of(slot: &Area) -> Area {
    Area::new(&slot.lun, slot.offset + USED_BYTES as u64, BLOCK_BYTES as u64)
}

/// `None` if the placement has no switch mark.
pub(in crate::domain::block::disks) fn has_switched(slot: &Area, placement: Uuid) -> Result<Option<bool>, DomainError> {
    let found = checksummed::decode::<(Uuid, bool)>(KIND, &block_of(slot).read()?).valid();
    Ok(found.filter(|(of, _)| *of == placement).map(|(_, has_switched)| has_switched))
}

pub(in crate::domain::block::disks) fn encode(placement: Uuid, has_switched: bool) -> Result<Vec<u8>, DomainError> {
    Ok(seal_within(KIND, &(placement, has_switched), SECTOR_BYTES)?)
}

#[async_trait]
impl SwitchMark for BlockSwitchMark {
    async fn claim(&self) -> Result<Winner, DomainError> {
        let found = has_switched(&self.slot, self.placement)?;
        let wanted = self.wanted == Winner::New;
        if found.is_none() {
            block_of(&self.slot).write(&encode(self.placement, wanted)?)?;
        }
        self.slot.lun.flush()?;
        Ok(if found.unwrap_or(wanted) { Winner::New } else { Winner::Old })
    }

    async fn remove_staged(&self) {}
}
