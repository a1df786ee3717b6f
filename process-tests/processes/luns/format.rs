//! Reads the label, the layout, the owner records, the volume slots and the marks of a block domain.

use super::MARKER;
use super::MIB;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

const SECTOR: u64 = 512;
const BLOCK: u64 = 4096;

#[derive(Deserialize)]
struct Label {
    header_offset: u64,
}

#[derive(Deserialize)]
struct Layout {
    summary: Summary,
    metadata_offset: u64,
    marks_offset: u64,
    #[serde(default)]
    marks_lun: usize,
    segments: Vec<Segment>,
}

#[derive(Deserialize)]
struct Summary {
    extent_bytes: u64,
    volume_slots: u64,
    mark_slots: u64,
    luns: Vec<Lun>,
}

#[derive(Deserialize)]
struct Lun {
    path: PathBuf,
}

#[derive(Deserialize)]
struct Segment {
    lun: usize,
    #[serde(default)]
    records_lun: Option<usize>,
    records_offset: u64,
    data_offset: u64,
    extents: u64,
}

#[derive(Deserialize)]
struct OwnerRecord {
    volume: Uuid,
    slot: u64,
    position: u64,
}

#[derive(Deserialize)]
struct VolumeRecord {
    volume: Uuid,
    bytes: u64,
}

#[derive(Deserialize)]
struct Mark {
    origin: Origin,
    volumes: Vec<MarkedVolume>,
}

#[derive(Deserialize)]
struct Origin {
    placement: Uuid,
}

#[derive(Deserialize)]
struct MarkedVolume {
    slot: u64,
}

#[derive(Deserialize)]
struct DiskProperties {
    name: String,
}

/// Some bytes of a LUN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Area {
    pub lun: PathBuf,
    pub offset: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    pub record: Area,
    pub data: Area,
}

/// A slot that owner records name.
#[derive(Debug)]
pub struct FoundVolume {
    pub id: String,
    /// `None` until the volume is first synced.
    pub bytes: Option<u64>,
    /// By position.
    pub extents: BTreeMap<u64, Extent>,
}

#[derive(Debug)]
pub struct FoundPlacement {
    pub name: String,
    /// Those of its volumes, base first.
    pub slots: Vec<u64>,
}

#[derive(Debug)]
pub struct FoundDomain {
    /// By id.
    pub placements: BTreeMap<String, FoundPlacement>,
    /// By slot.
    pub volumes: BTreeMap<u64, FoundVolume>,
    /// The extents without an owner record.
    pub free: Vec<Extent>,
}

impl Area {
    fn new(lun: &Path, offset: u64, bytes: u64) -> Self {
        Self { lun: lun.to_owned(), offset, bytes }
    }

    pub fn read(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.bytes.try_into().expect("it fits the memory")];
        File::open(&self.lun).and_then(|lun| lun.read_exact_at(&mut bytes, self.offset)).expect("the LUN is read");
        bytes
    }

    pub fn write(&self, bytes: &[u8]) {
        let lun = File::options().write(true).open(&self.lun);
        lun.and_then(|lun| lun.write_all_at(bytes, self.offset)).expect("the LUN is written");
    }

    pub fn fill(&self, byte: u8) {
        self.write(&vec![byte; self.bytes.try_into().expect("it fits the memory")]);
    }

    /// `None` if the area is zero. After the kind come a version, the length, a checksum and MessagePack.
    #[track_caller]
    fn decode<T: DeserializeOwned>(&self, kind: &str) -> Option<T> {
        let bytes = self.read();
        if bytes == vec![0; bytes.len()] {
            return None;
        }
        assert!(bytes.starts_with(kind.as_bytes()), "{self:?} is neither empty nor {kind}");
        Some(rmp_serde::from_slice(&bytes[20..]).unwrap_or_else(|error| panic!("{kind} at {self:?}: {error}")))
    }
}

impl FoundDomain {
    /// Panics if a record is damaged, or if the records contradict each other.
    #[track_caller]
    pub fn read(first: &Path) -> Self {
        let area = |offset, bytes| Area::new(first, offset, bytes);
        let label: Label = area(4 * SECTOR, SECTOR).decode("SDM_LUN").expect("a label");
        let layout: Layout = area(label.header_offset + 4 * BLOCK, 6 * BLOCK).decode("SDM_AREA").expect("a layout");
        let Summary { extent_bytes, volume_slots, mark_slots, luns } = &layout.summary;
        let mut found = Self { placements: BTreeMap::new(), volumes: BTreeMap::new(), free: Vec::new() };
        for Segment { lun, records_lun, records_offset, data_offset, extents } in &layout.segments {
            // The segment of a removed LUN.
            if *lun >= luns.len() {
                continue;
            }
            for number in 0..*extents {
                let record =
                    Area::new(&luns[records_lun.unwrap_or(*lun)].path, records_offset + number * BLOCK, SECTOR);
                let data = Area::new(&luns[*lun].path, data_offset + number * extent_bytes, *extent_bytes);
                found.add_extent(Extent { record, data });
            }
        }
        for slot in 0..*volume_slots {
            let offset = layout.metadata_offset + MIB + slot * 2 * BLOCK + BLOCK;
            let Some(record) = area(offset, SECTOR).decode::<VolumeRecord>("SDM_VOLM") else { continue };
            let volume = found.volumes.get_mut(&slot).unwrap_or_else(|| panic!("slot {slot} has no extent"));
            assert_eq!(record.volume.to_string(), volume.id, "the volume in slot {slot}, and in its owner records");
            volume.bytes = Some(record.bytes);
        }
        let area = |offset, bytes| Area::new(&luns[layout.marks_lun].path, offset, bytes);
        for offset in (0..*mark_slots).map(|slot| layout.marks_offset + slot * 8 * BLOCK) {
            let Some(DiskProperties { name }) = area(offset, SECTOR).decode("SDM_DISK") else { continue };
            let mark: Mark = area(offset + SECTOR, 7 * BLOCK).decode("SDM_MARK").expect("a mark");
            let slots = mark.volumes.iter().map(|volume| volume.slot).collect();
            let earlier = found.placements.insert(mark.origin.placement.to_string(), FoundPlacement { name, slots });
            assert!(earlier.is_none(), "placement {} has two marks", mark.origin.placement);
        }
        found
    }

    #[track_caller]
    fn add_extent(&mut self, extent: Extent) {
        let Some(OwnerRecord { volume, slot, position }) = extent.record.decode("SDM_EXTN") else {
            return self.free.push(extent);
        };
        let new = FoundVolume { id: volume.to_string(), bytes: None, extents: BTreeMap::new() };
        let owner = self.volumes.entry(slot).or_insert(new);
        assert_eq!(owner.id, volume.to_string(), "two volumes have slot {slot}");
        assert_eq!(owner.extents.insert(position, extent), None, "volume {volume} has position {position} twice");
    }

    /// The volumes of a placement, base first.
    #[track_caller]
    pub fn chain(&self, placement: &str) -> Vec<&FoundVolume> {
        let volume = |slot| self.volumes.get(slot).unwrap_or_else(|| panic!("slot {slot} of {placement} is empty"));
        self.placements[placement].slots.iter().map(volume).collect()
    }

    /// Replaces the data of earlier owners, which is mostly zeros and would hide a range that was not zeroed.
    pub fn fill_free_extents(&self) {
        let markers = vec![MARKER; 1 << 20];
        let used = self.free.iter().filter(|extent| extent.data.read() != markers);
        for extent in used {
            extent.data.fill(MARKER);
        }
    }
}

impl FoundVolume {
    /// The bytes that QEMU would read from the extents. Panics if one of their sectors still holds the marker.
    #[track_caller]
    pub fn read(&self) -> Vec<u8> {
        let mut bytes = self.extents.values().map(|extent| extent.data.read()).collect::<Vec<_>>().concat();
        let length: usize = self.bytes.and_then(|bytes| bytes.try_into().ok()).expect("the volume has a length");
        assert!(length <= bytes.len(), "volume {} has {length} bytes, and {} in extents", self.id, bytes.len());
        let marked = bytes[..length.next_multiple_of(512)].chunks(512).position(|sector| sector == [MARKER; 512]);
        assert_eq!(marked, None, "the sector of volume {} that holds an earlier owner's data", self.id);
        bytes.truncate(length);
        bytes
    }
}
