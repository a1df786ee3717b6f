//! Reads and writes a volume's slot in the logical volume `metadata`.
//!
//! ```text
//! 0       oVirt's .meta text
//! 4096    the volume record, in one sector
//! 4608    the runs that have owner records, if they fit
//! ```
//!
//! Placements that share a volume share its `.meta`. Only its creation and projections write it, so that an attempt
//! that is not committed changes nothing. The marks therefore describe the chains.

use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::owner_record::Creator;
use super::owner_record::runs_at;
use super::owner_record::seal_within;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::checksummed;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::SECTOR_BYTES;
use crate::domain::block::disks::VolumeError;
use crate::domain::file::VolumeMetadata;
use sdm_host_io::volume::VOLUME_BYTES_MAX;

const RECORD_KIND: &[u8; 8] = b"SDM_VOLM";
const RUNS_KIND: &[u8; 8] = b"SDM_RUNS";

/// Describes a volume as an inode describes a file. LUNs store this type, so never rename a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::domain::block::disks) struct VolumeRecord {
    pub allocation: Token,
    pub volume: Uuid,
    pub bytes: u64,
    /// A multiple of the block size. From here on the extents may hold an earlier owner's data, and read as zeros.
    pub initialized_bytes: u64,
    /// The last attempt that created the volume or took it over.
    pub creator: Creator,
    /// Counts the orders that wrote the volume.
    pub changes: u64,
    /// Set from a guest's first use until the seal: the length before that. The bytes after it may be an earlier owner's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_guest: Option<u64>,
}

impl VolumeRecord {
    /// The record of a volume that has no uninitialized byte.
    pub fn new(allocation: &Allocation, bytes: u64, creator: Creator) -> Self {
        let initialized_bytes = bytes.next_multiple_of(BLOCK_BYTES as u64);
        Self {
            allocation: allocation.id,
            volume: allocation.volume,
            bytes,
            initialized_bytes,
            creator,
            changes: 0,
            before_guest: None,
        }
    }

    #[must_use]
    pub fn with_length(self, bytes: u64) -> Self {
        Self { bytes, initialized_bytes: bytes.next_multiple_of(BLOCK_BYTES as u64), ..self }
    }

    /// The extents that must have an owner record. The first one shows a scan that the slot is taken.
    pub fn extents(&self, luns: &Luns) -> u32 {
        luns.layout().extents_for(self.bytes).max(1)
    }

    fn is_consistent(&self) -> bool {
        self.bytes <= VOLUME_BYTES_MAX
            && self.initialized_bytes.is_multiple_of(BLOCK_BYTES as u64)
            && self.initialized_bytes < self.bytes + BLOCK_BYTES as u64
    }

    pub fn write(&self, luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
        let mut block = seal_within(RECORD_KIND, self, SECTOR_BYTES)?;
        let runs = runs_at(allocation, 0..self.extents(luns));
        let runs: Vec<(u32, u32)> = runs.iter().map(|run| (run.first, run.count)).collect();
        if let Some(runs) = checksummed::encode(RUNS_KIND, &(allocation.id, runs), BLOCK_BYTES - SECTOR_BYTES) {
            block[SECTOR_BYTES..].copy_from_slice(&runs[..BLOCK_BYTES - SECTOR_BYTES]);
        }
        let slot = slot_area(luns, allocation.slot)?;
        Ok(slot.lun.write_at(&block, slot.offset + BLOCK_BYTES as u64)?)
    }
}

#[derive(Debug)]
pub(in crate::domain::block::disks) struct Slot {
    pub metadata: Option<VolumeMetadata>,
    pub record: Decoded<VolumeRecord>,
    /// Empty if they are not stored.
    pub runs: Vec<ExtentRange>,
}

impl Slot {
    pub fn read(luns: &Luns, slot: u32) -> Result<Self, DomainError> {
        Ok(Self::decode(&slot_area(luns, slot)?.read()?))
    }

    pub fn decode(bytes: &[u8]) -> Self {
        let (text, block) = bytes.split_at(BLOCK_BYTES);
        let text = text.split(|byte| *byte == 0).next().and_then(|text| str::from_utf8(text).ok());
        let record = match checksummed::decode::<VolumeRecord>(RECORD_KIND, &block[..SECTOR_BYTES]) {
            Decoded::Valid(record) if !record.is_consistent() => Decoded::Damaged,
            record => record,
        };
        let mut runs = Vec::new();
        if let Some((allocation, stored)) =
            checksummed::decode::<(Token, Vec<(u32, u32)>)>(RUNS_KIND, &block[SECTOR_BYTES..]).valid()
            && matches!(record, Decoded::Valid(record) if record.allocation == allocation)
        {
            runs.extend(stored.into_iter().map(|(first, count)| ExtentRange { first, count }));
        }
        Self { metadata: text.and_then(|text| VolumeMetadata::decode(text).ok()), record, runs }
    }
}

pub(in crate::domain::block::disks) fn slot_area(luns: &Luns, slot: u32) -> Result<Area, VolumeError> {
    luns.metadata(slot).ok_or_else(|| VolumeError::BadOrder(format!("the volume slot {slot} does not exist")))
}

pub(in crate::domain::block::disks) fn write_metadata(
    luns: &Luns,
    slot: u32,
    metadata: &VolumeMetadata,
) -> Result<(), DomainError> {
    Ok(slot_area(luns, slot)?.write(metadata.encode().as_bytes())?)
}
