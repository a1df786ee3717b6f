//! The label that ties a LUN to its domain. It is in sector 4, after the sectors in which LVM looks for its own label and
//! before LVM's metadata. LVM may write an older copy of it back, so it does not change while the domain is in use.
//! The header repeats the fields that identify the LUN, so a lost label can be written again.

use sdm_host_io::driver::LABEL_KIND;
use sdm_host_io::driver::LABEL_OFFSET;
use sdm_host_io::driver::StorageError;
use std::sync::Arc;

use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::Area;
use super::LunError;
use super::checksummed;
use super::checksummed::Decoded;
use super::layout::Layout;
use crate::domain::DomainError;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;

const BYTES: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Label {
    pub domain: Uuid,
    /// The LUN's index in the layout when it was labeled. It is higher than the present one after a removal.
    pub position: usize,
    /// The WWID of the LUN that was labeled. A clone has another one.
    pub wwid: String,
    /// Where the header is on the first LUN.
    pub header_offset: u64,
    /// The domain was found to be empty, and the LUN is being wiped.
    pub is_deleted: bool,
    /// The cluster that has labeled the LUN while it was empty. An acceptance, an attach and a repair drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<Uuid>,
}

/// The block that holds both labels.
fn label_block(lun: &Arc<dyn Lun>) -> Area {
    Area::new(lun, 0, DIRECT_ALIGNMENT as u64)
}

impl Label {
    /// `None` if the LUN has no label.
    pub fn read(lun: &Arc<dyn Lun>) -> Result<Option<Self>, DomainError> {
        if lun.bytes() == 0 {
            return Ok(None);
        }
        let block = label_block(lun).read()?;
        match checksummed::decode(LABEL_KIND, &block[LABEL_OFFSET..]) {
            Decoded::Valid(label) => Ok(Some(label)),
            Decoded::Damaged if block[LABEL_OFFSET..].starts_with(LABEL_KIND) => {
                Err(LunError::damaged(lun.path(), "label").into())
            }
            Decoded::Damaged | Decoded::Empty => Ok(None),
        }
    }

    /// Like `read`, but a damaged label counts as lost.
    pub fn read_intact(lun: &Arc<dyn Lun>) -> Result<Option<Self>, DomainError> {
        match Self::read(lun) {
            Err(DomainError::Lun(LunError::Damaged { .. })) => Ok(None),
            result => result,
        }
    }

    /// The label of the LUN at this position of a layout.
    pub fn of(layout: &Layout, position: usize) -> Self {
        let wwid = layout.summary.luns[position].wwid.clone();
        Self {
            domain: layout.domain,
            position,
            wwid,
            header_offset: layout.header_offset,
            is_deleted: false,
            claimed_by: None,
        }
    }

    /// Durably writes the label, and keeps LVM's. This changes one sector, so it cannot be torn.
    pub fn add(&self, lun: &Arc<dyn Lun>) -> Result<(), DomainError> {
        Ok(write_sector(lun, label_block(lun).read()?, &self.encode(lun)?)?)
    }

    /// Durably writes the label, and then erases LVM's.
    pub fn write(&self, lun: &Arc<dyn Lun>) -> Result<(), DomainError> {
        self.add(lun)?;
        Ok(write_sector(lun, vec![0; DIRECT_ALIGNMENT], &self.encode(lun)?)?)
    }

    /// Durably erases the label, and keeps LVM's.
    pub fn remove(lun: &Arc<dyn Lun>) -> Result<(), StorageError> {
        write_sector(lun, label_block(lun).read()?, &[0; BYTES])
    }

    fn encode(&self, lun: &Arc<dyn Lun>) -> Result<Vec<u8>, LunError> {
        checksummed::encode(LABEL_KIND, self, BYTES)
            .ok_or_else(|| LunError::unsuitable(lun.path(), "its WWID is too long"))
    }
}

fn write_sector(lun: &Arc<dyn Lun>, mut block: Vec<u8>, sector: &[u8]) -> Result<(), StorageError> {
    block[LABEL_OFFSET..LABEL_OFFSET + BYTES].copy_from_slice(&sector[..BYTES]);
    label_block(lun).write(&block)?;
    lun.flush()
}
