//! Encodes and reads a placement's slot in `sdm_state`. A placement is published when its mark is durable.
//!
//! ```text
//! 0        the disk's properties, which projections rewrite, in one sector
//! 512      the mark, which only an acceptance changes
//! 28 KiB   the switch mark in one sector, and the stamp in the next one
//! ```

use sdm_proto::block::PlacementMap;
use sdm_proto::order::LayerName;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::owner_record::seal_within;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::MARK_BYTES;
use crate::domain::block::checksummed;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::SECTOR_BYTES;
use crate::domain::block::disks::VolumeError;
use sdm_host_io::copy::is_zero;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;

const MARK_KIND: &[u8; 8] = b"SDM_MARK";
const PROPERTIES_KIND: &[u8; 8] = b"SDM_DISK";

pub(in crate::domain::block::disks) const USED_BYTES: usize = MARK_BYTES as usize - BLOCK_BYTES;

/// More than sdm's own names have. Only a name from oVirt is cut.
const NAME_BYTES_MAX: usize = 256;

/// LUNs store this type and the next two, so never rename a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::domain::block::disks) struct Mark {
    pub origin: PlacementMark,
    /// One for each volume of `origin`.
    pub volumes: Vec<MarkedVolume>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::domain::block::disks) struct MarkedVolume {
    pub allocation: Token,
    pub slot: u32,
    pub format: VolumeFormat,
    pub parent: Option<Uuid>,
    pub preallocated: bool,
    /// As it was when the placement was built.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<LayerName>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::domain::block::disks) struct DiskProperties {
    pub placement: Uuid,
    pub name: String,
    /// One bit for each volume, from the base up.
    illegal: u64,
    /// One bit for each volume, from the base up. A disk whose last volume is shared is a template.
    shared: u64,
}

impl DiskProperties {
    pub fn new(placement: Uuid, name: &str, volumes: &[VolumeSpec]) -> Self {
        let flags = volumes.iter().map(|spec| (spec.illegal, spec.role == VolumeRole::Shared));
        Self::of(placement, name, &flags.collect::<Vec<_>>())
    }

    /// `flags` says for each volume whether it is illegal, and whether it is shared.
    pub fn of(placement: Uuid, name: &str, flags: &[(bool, bool)]) -> Self {
        let mut illegal = 0_u64;
        let mut shared = 0_u64;
        for (is_illegal, is_shared) in flags.iter().rev() {
            illegal = (illegal << 1) | u64::from(*is_illegal);
            shared = (shared << 1) | u64::from(*is_shared);
        }
        Self { placement, name: name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned(), illegal, shared }
    }

    pub fn is_illegal(&self, index: usize) -> bool {
        has_bit(self.illegal, index)
    }

    pub fn is_shared(&self, index: usize) -> bool {
        has_bit(self.shared, index)
    }
}

fn has_bit(bits: u64, index: usize) -> bool {
    index < u64::BITS as usize && (bits >> index) & 1 == 1
}

impl Mark {
    pub fn new(origin: PlacementMark, map: &PlacementMap, specs: &[VolumeSpec]) -> Result<Self, VolumeError> {
        let mut volumes = Vec::new();
        for &VolumeSpec { volume, format, parent, preallocated, ref name, .. } in specs {
            let mut allocations = map.volumes.iter().map(|mapped| &mapped.allocation);
            let found = allocations.find(|allocation| allocation.volume == volume);
            let found = found.ok_or_else(|| VolumeError::BadOrder(format!("volume {volume} has no extents")))?;
            volumes.push(MarkedVolume {
                allocation: found.id,
                slot: found.slot,
                format,
                parent,
                preallocated,
                name: name.clone(),
            });
        }
        Ok(Self::fitted(origin, volumes))
    }

    /// Drops the names if a very long chain has no room for them.
    pub fn fitted(origin: PlacementMark, volumes: Vec<MarkedVolume>) -> Self {
        let mut mark = Self { origin, volumes };
        if seal_within(MARK_KIND, &mark, USED_BYTES - SECTOR_BYTES).is_err() {
            for volume in &mut mark.volumes {
                volume.name = None;
            }
        }
        mark
    }

    pub fn encode(&self, properties: &DiskProperties) -> Result<Vec<u8>, VolumeError> {
        let mut bytes = seal_within(PROPERTIES_KIND, properties, SECTOR_BYTES)?;
        bytes.truncate(SECTOR_BYTES);
        bytes.extend(seal_within(MARK_KIND, self, USED_BYTES - SECTOR_BYTES)?);
        bytes.truncate(USED_BYTES);
        Ok(bytes)
    }
}

#[derive(Debug)]
pub(in crate::domain::block::disks) struct MarkSlot {
    pub mark: Decoded<Mark>,
    pub properties: Option<DiskProperties>,
}

impl MarkSlot {
    /// The slot may hold the mark of another placement.
    pub fn read(luns: &Luns, map: &PlacementMap) -> Result<Self, DomainError> {
        match map.slot {
            Some(_) => Ok(Self::decode(&mark_area(luns, map)?.read()?)),
            None => Ok(Self { mark: Decoded::Empty, properties: None }),
        }
    }

    /// Fails if the slot holds the mark of another placement.
    pub fn read_own(luns: &Luns, map: &PlacementMap) -> Result<Self, DomainError> {
        let slot = Self::read(luns, map)?;
        match &slot.mark {
            Decoded::Valid(Mark { origin, .. }) if origin.placement != map.placement => {
                let what = format!("the mark slot of placement {}", map.placement);
                Err(VolumeError::Foreign { what, owner: format!("placement {}", origin.placement) }.into())
            }
            Decoded::Valid(_) | Decoded::Empty | Decoded::Damaged => Ok(slot),
        }
    }

    pub fn decode(bytes: &[u8]) -> Self {
        // An interrupted write may have left later blocks.
        if is_zero(&bytes[..BLOCK_BYTES]) {
            return Self { mark: Decoded::Empty, properties: None };
        }
        let mark = checksummed::decode::<Mark>(MARK_KIND, &bytes[SECTOR_BYTES..USED_BYTES]).valid();
        let mark = mark.filter(|mark| mark.volumes.len() == mark.origin.volumes.len());
        let is_own = |found: &DiskProperties| mark.as_ref().is_none_or(|mark| mark.origin.placement == found.placement);
        let properties = checksummed::decode(PROPERTIES_KIND, &bytes[..SECTOR_BYTES]).valid().filter(is_own);
        Self { mark: mark.map_or(Decoded::Damaged, Decoded::Valid), properties }
    }
}

pub(in crate::domain::block::disks) fn mark_area(luns: &Luns, map: &PlacementMap) -> Result<Area, VolumeError> {
    let missing = || VolumeError::BadOrder(format!("placement {} has no slot for its mark", map.placement));
    map.slot.and_then(|slot| luns.mark(slot)).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::order::CatalogVolume;
    use sdm_host_io::order::FileHash;
    use sdm_host_io::order::VolumeReport;

    #[test]
    fn the_longest_chain_fits() {
        let id = Uuid::from_u128(1);
        let bytes = u64::MAX;
        let hash = Some(FileHash([1; 32]));
        let allocation = Token { epoch: u64::MAX, index: u64::MAX, ordinal: u32::MAX };
        let report = VolumeReport {
            volume: id,
            file_bytes: bytes,
            allocated_bytes: bytes,
            virtual_bytes: bytes,
            unrounded_bytes: Some(bytes),
            hash,
            digest: hash,
            qcow2: None,
        };
        let origin = PlacementMark {
            pool: id,
            cluster: id,
            epoch: u64::MAX,
            domain: id,
            placement: id,
            token: allocation.to_string(),
            transaction: id.to_string(),
            disk: Some(id),
            volumes: vec![report; 64],
            mirror_target: true,
        };
        let format = VolumeFormat::Qcow2;
        let parent = Some(id);
        let name = Some(LayerName::Snapshot { name: "n".repeat(128), created_unix_ms: u64::MAX });
        let mark = Mark::fitted(
            origin,
            vec![MarkedVolume { allocation, slot: u32::MAX, format, parent, preallocated: true, name }; 64],
        );
        let volumes = (0..64).map(|index| CatalogVolume { illegal: index == 63, ..CatalogVolume::default() });
        let properties = DiskProperties::new(id, &"€".repeat(200), &VolumeSpec::chain(volumes, true, &[]));
        assert!(properties.is_illegal(63) && !properties.is_illegal(0) && properties.is_shared(0));

        let mut bytes = mark.encode(&properties).expect("it fits");
        assert!(bytes.len() <= USED_BYTES);
        bytes.resize(MARK_BYTES as usize, 0xAA);
        let found = MarkSlot::decode(&bytes);
        assert_eq!((found.mark, found.properties), (Decoded::Valid(mark), Some(properties)));
    }
}
