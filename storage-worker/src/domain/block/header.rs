//! The header on a domain's first LUN: its owner, its name and its layout.
//!
//! Each has blocks of its own, so that a late write of one cannot damage another. Each has two copies, of which the later
//! valid one counts. They are written one after the other, so a power cut leaves one intact.

use std::ops::Range;
use std::sync::Arc;

use serde::Deserialize;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::Area;
use super::LunError;
use super::checksummed;
use super::layout::Layout;
use crate::domain::DomainError;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::StorageError;
use sdm_proto::location::DomainRoot;

const KIB: usize = 1 << 10;
const HEADER_BYTES: u64 = 64 << 10;

/// The kind of a value, and where its copies are in the header.
struct Field {
    kind: &'static [u8; 8],
    places: &'static [Range<usize>],
}

const OWNER: Field = Field { kind: b"SDM_POOL", places: &[0..4 * KIB, 4 * KIB..8 * KIB] };
const NAME: Field = Field { kind: b"SDM_NAME", places: &[8 * KIB..12 * KIB, 12 * KIB..16 * KIB] };
const LAYOUT: Field = Field { kind: b"SDM_AREA", places: &[16 * KIB..40 * KIB, 40 * KIB..64 * KIB] };

/// The cluster that owns a domain. LUNs store this type, so never rename a field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub pool: Uuid,
    pub cluster: Uuid,
    /// The cluster's epoch when it took the domain.
    pub epoch: u64,
    /// A detach has begun to return the volume group, so only a detach may open the domain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_released: bool,
}

impl Owner {
    pub(super) fn of(root: &DomainRoot) -> Self {
        Self { pool: root.pool, cluster: root.cluster, epoch: root.epoch, is_released: false }
    }
}

/// The header as it was read.
pub(super) struct Header {
    area: Area,
    bytes: Vec<u8>,
}

impl Header {
    pub fn area(lun: &Arc<dyn Lun>, offset: u64) -> Area {
        Area::new(lun, offset, HEADER_BYTES)
    }

    pub fn read(area: Area) -> Result<Self, StorageError> {
        Ok(Self { bytes: area.read()?, area })
    }

    pub fn owner(&self) -> Option<Owner> {
        self.copies(&OWNER).flatten().max_by_key(|owner: &Owner| (owner.epoch, owner.is_released))
    }

    pub fn name(&self) -> Option<String> {
        self.copies(&NAME).flatten().next()
    }

    pub fn layout(&self) -> Option<Layout> {
        self.copies(&LAYOUT).flatten().max_by_key(|layout: &Layout| layout.generation)
    }

    pub fn has_damaged_copy(&self) -> bool {
        self.copies::<Owner>(&OWNER).any(|copy| copy.is_none())
            || self.copies::<String>(&NAME).any(|copy| copy.is_none())
            || self.copies::<Layout>(&LAYOUT).any(|copy| copy.is_none())
    }

    /// The layout of the first header at these offsets that was written there, and whose domain is attached.
    pub fn find(lun: &Arc<dyn Lun>, offsets: impl Iterator<Item = u64>) -> Result<Option<Layout>, StorageError> {
        let is_on_lun = |offset: &u64| offset.saturating_add(HEADER_BYTES) <= lun.bytes();
        for offset in offsets.filter(is_on_lun) {
            // A search tries many offsets, so it first reads only the owner.
            let start = Area::new(lun, offset, 8 * KIB as u64).read()?;
            if !OWNER.places.iter().any(|place| start[place.clone()].starts_with(OWNER.kind)) {
                continue;
            }
            let header = Self::read(Self::area(lun, offset))?;
            let is_attached = header.owner().is_some_and(|owner| !owner.is_released);
            if let Some(layout) = header.layout()
                && layout.header_offset == offset
                && !layout.summary.luns.is_empty()
                && is_attached
            {
                return Ok(Some(layout));
            }
        }
        Ok(None)
    }

    /// Fails if the layout cannot be written.
    pub fn check_size(layout: &Layout) -> Result<(), LunError> {
        LAYOUT.encode(layout).map(|_| ())
    }

    pub fn write_owner(&self, owner: &Owner) -> Result<(), DomainError> {
        self.write(&OWNER, owner, self.owner())
    }

    pub fn write_name(&self, name: &String) -> Result<(), DomainError> {
        self.write(&NAME, name, self.name())
    }

    pub fn write_layout(&self, layout: &Layout) -> Result<(), DomainError> {
        self.write(&LAYOUT, layout, self.layout())
    }

    fn copies<T: DeserializeOwned>(&self, field: &Field) -> impl Iterator<Item = Option<T>> {
        field.places.iter().map(|place| checksummed::decode(field.kind, &self.bytes[place.clone()]).valid())
    }

    /// Durably writes both copies. One that holds the current value is overwritten last.
    fn write<T>(&self, field: &Field, value: &T, current: Option<T>) -> Result<(), DomainError>
    where
        T: Serialize + DeserializeOwned + PartialEq,
    {
        let encoded = field.encode(value)?;
        let mut places: Vec<_> = self.copies(field).map(|copy| copy == current).zip(field.places).collect();
        places.sort_by_key(|(is_current, _)| *is_current);
        // The current value may be one that an earlier attempt did not flush.
        self.area.lun.flush()?;
        for (_, place) in places {
            self.area.lun.write_at(&encoded, self.area.offset + place.start as u64)?;
            self.area.lun.flush()?;
        }
        Ok(())
    }
}

impl Field {
    fn encode(&self, value: &impl Serialize) -> Result<Vec<u8>, LunError> {
        let why = "the domain's header has no room for so many additions, or for such long paths";
        checksummed::encode(self.kind, value, self.places[0].len()).ok_or_else(|| LunError::BadLayout(why.to_owned()))
    }
}
