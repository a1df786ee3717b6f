//! Where the areas of a block domain are, and how a new or a larger LUN is divided. Each area begins at an extent of LVM.

use sdm_proto::block;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::LunExtents;
use sdm_proto::order::Renaming;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::LunError;
use sdm_host_io::driver::Lun;

pub(super) const MIB: u64 = 1 << 20;

/// The space for an extent's owner record, for a volume's metadata, and for a placement's mark.
pub const RECORD_BYTES: u64 = 4 << 10;
pub const METADATA_BYTES: u64 = 8 << 10;
pub const MARK_BYTES: u64 = 32 << 10;

/// The room in LVM's metadata area for each volume, which becomes a logical volume when the domain is detached.
const LVM_TEXT_BYTES: u64 = 8 << 10;

/// The bounds of the default number of volume slots, whose leases take at most this share of the first LUN.
const DEFAULT_VOLUMES_MIN: u64 = 32;
const DEFAULT_VOLUMES_MAX: u64 = 10_000;
const LEASES_SHARE: u64 = 20;

/// LUNs store this type, so never rename a field. All offsets are in bytes, and those of single areas are on the first LUN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layout {
    pub domain: Uuid,
    /// Increases with each change.
    pub generation: u32,
    /// The part that the cluster knows.
    pub summary: BlockLayout,
    /// The logical sector size of all LUNs.
    pub sector_bytes: u32,
    /// Where LVM's first extent begins on each LUN.
    pub extents_offset: u64,
    /// The logical volume `metadata`. Its slots begin after 1 MiB.
    pub metadata_offset: u64,
    /// In the logical volume `sdm_state`, or in `leases` of an attached domain.
    pub header_offset: u64,
    pub marks_offset: u64,
    /// The position of the LUN that has the marks.
    #[serde(default)]
    pub marks_lun: usize,
    /// In the order of their extents' numbers.
    pub segments: Vec<Segment>,
    /// Set while an acceptance rewrites the LUNs. Only an acceptance may open them then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingIdentity>,
}

/// What a domain and its LUNs are being renamed to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingIdentity {
    pub domain: Uuid,
    pub wwids: Vec<String>,
    /// See [`sdm_proto::order::AcceptedLuns::signature`].
    pub signature: Option<Uuid>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renaming: Option<Renaming>,
}

/// The position in the segments of a removed LUN. Release 0.3 takes such a header for damaged, and so never uses it.
const REMOVED: usize = u16::MAX as usize;

/// Adjacent extents for volumes, with the table of their owner records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Segment {
    /// An index into the layout's LUNs.
    pub lun: usize,
    /// Set if the records may be on another LUN, because an attached domain's LUN can be full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records_lun: Option<usize>,
    pub records_offset: u64,
    pub data_offset: u64,
    pub extents: u32,
}

impl Segment {
    pub fn is_removed(&self) -> bool {
        self.lun == REMOVED
    }

    pub fn records_lun(&self) -> usize {
        self.records_lun.unwrap_or(self.lun)
    }
}

/// Adjacent extents of the LUN at this position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    pub lun: usize,
    pub offset: u64,
    pub bytes: u64,
}

impl Part {
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.bytes)
    }
}

impl Layout {
    /// The layout of a new domain on its first LUN.
    pub fn new(domain: Uuid, options: &BlockOptions, first: &dyn Lun, sector_bytes: u32) -> Result<Self, LunError> {
        let extent_bytes = options.extent_bytes;
        let default = (first.bytes() / LEASES_SHARE / MIB).clamp(DEFAULT_VOLUMES_MIN, DEFAULT_VOLUMES_MAX);
        let volume_slots = options.volumes.unwrap_or(default as u32);
        let slots = u64::from(volume_slots);
        let mark_slots = 2 * volume_slots;
        let after = |offset: u64, bytes: u64| offset + bytes.next_multiple_of(extent_bytes);
        let metadata_offset = after(0, MIB + slots * LVM_TEXT_BYTES);
        let lockspace_offset = after(metadata_offset, MIB + slots * METADATA_BYTES);
        let leases_offset = after(lockspace_offset, MIB);
        let extents = 0;
        let luns = Vec::new();
        let summary = BlockLayout {
            extent_bytes,
            extents,
            volume_slots,
            mark_slots,
            lockspace_offset,
            leases_offset,
            luns,
            removed: ExtentSet::default(),
        };
        let header_offset = after(0, summary.lease_offset(Some(volume_slots)));
        let mut layout = Self {
            domain,
            generation: 1,
            summary,
            sector_bytes,
            extents_offset: metadata_offset,
            metadata_offset,
            header_offset,
            marks_offset: header_offset + MIB,
            marks_lun: 0,
            segments: Vec::new(),
            pending: None,
        };
        layout.add_from(first, after(header_offset, MIB + u64::from(mark_slots) * MARK_BYTES))?;
        Ok(layout)
    }

    pub fn add(&mut self, lun: &dyn Lun) -> Result<(), LunError> {
        self.add_from(lun, self.extents_offset)
    }

    fn add_from(&mut self, lun: &dyn Lun, offset: u64) -> Result<(), LunError> {
        // One extent for the owner records, and one for data.
        let needed = offset + 2 * self.summary.extent_bytes;
        let path = lun.path().to_owned();
        let position = self.summary.luns.len();
        if lun.bytes() < needed {
            return Err(LunError::TooSmall { path, bytes: lun.bytes(), needed, is_first: position == 0 });
        }
        self.summary.luns.push(block::Lun { path, wwid: lun.wwid().to_owned(), bytes: offset });
        self.grow(position, lun.bytes())
    }

    /// Adds a segment for the unused space of a LUN that has `bytes` now, if that holds at least one extent for data.
    pub fn grow(&mut self, position: usize, bytes: u64) -> Result<(), LunError> {
        let extent_bytes = self.summary.extent_bytes;
        let lun = &mut self.summary.luns[position];
        let unused = bytes.saturating_sub(lun.bytes) / extent_bytes;
        let table = (unused * RECORD_BYTES).div_ceil(extent_bytes + RECORD_BYTES);
        if unused == table {
            return Ok(());
        }
        let total = u32::try_from(u64::from(self.summary.extents) + unused - table);
        let total =
            total.map_err(|_| LunError::BadLayout(format!("with {}, the domain has too many extents", lun.path)))?;
        self.segments.push(Segment {
            lun: position,
            records_lun: None,
            records_offset: lun.bytes,
            data_offset: lun.bytes + table * extent_bytes,
            extents: total - self.summary.extents,
        });
        lun.bytes += unused * extent_bytes;
        self.summary.extents = total;
        Ok(())
    }

    /// The position of the LUN that has this WWID, or that an acceptance has labeled with it.
    pub fn position_of(&self, wwid: &str) -> Option<usize> {
        let pending = self.pending.as_ref().and_then(|pending| pending.wwids.iter().position(|own| own == wwid));
        self.summary.luns.iter().position(|lun| lun.wwid == wwid).or(pending)
    }

    pub fn has_id(&self, domain: Uuid) -> bool {
        self.domain == domain || self.pending.as_ref().is_some_and(|pending| pending.domain == domain)
    }

    /// Whether the LUN has metadata that the disks on other LUNs need.
    pub fn is_essential(&self, position: usize) -> bool {
        let has_other_records = |segment: &Segment| segment.records_lun() == position && segment.lun != position;
        position == 0 || position == self.marks_lun || self.segments.iter().any(has_other_records)
    }

    pub fn extents_on(&self, position: usize) -> LunExtents {
        let own = self.numbered_segments().filter(|(_, segment)| segment.lun == position);
        let extents = own.map(|(first, segment)| ExtentRange { first, count: segment.extents }).collect();
        LunExtents { wwid: self.summary.luns[position].wwid.clone(), extents }
    }

    /// Removes a LUN that is not essential. Its segments stay, so that all other extents keep their numbers.
    pub fn remove(&mut self, position: usize) {
        self.summary.removed.insert_all(&self.extents_on(position).extents);
        self.summary.luns.remove(position);
        let moved = |lun: usize| if lun > position { lun - 1 } else { lun };
        self.marks_lun = moved(self.marks_lun);
        for segment in self.segments.iter_mut().filter(|segment| !segment.is_removed()) {
            if segment.lun == position {
                segment.lun = REMOVED;
                segment.records_lun = None;
            } else {
                segment.lun = moved(segment.lun);
                segment.records_lun = segment.records_lun.map(moved);
            }
        }
    }

    /// Where the extents of a run are. Those of removed LUNs are left out.
    pub fn parts_of(&self, run: ExtentRange) -> Vec<Part> {
        let parts =
            self.numbered_segments().filter(|(_, segment)| !segment.is_removed()).filter_map(|(first, segment)| {
                let start = run.first.max(first);
                let count = run.end().min(first + segment.extents).checked_sub(start).filter(|count| *count > 0)?;
                let offset = segment.data_offset + self.summary.bytes_of(start - first);
                Some(Part { lun: segment.lun, offset, bytes: self.summary.bytes_of(count) })
            });
        parts.collect()
    }

    /// The extents of a part that is within one segment.
    pub fn run_of(&self, part: &Part) -> Option<ExtentRange> {
        self.numbered_segments().find_map(|(first, segment)| {
            if segment.lun != part.lun {
                return None;
            }
            let before = self.summary.extents_for(part.offset.checked_sub(segment.data_offset)?);
            let count = self.summary.extents_for(part.bytes);
            (before.saturating_add(count) <= segment.extents).then(|| ExtentRange { first: first + before, count })
        })
    }

    /// Each segment, with the number of its first extent.
    pub fn numbered_segments(&self) -> impl Iterator<Item = (u32, &Segment)> {
        self.segments.iter().scan(0, |next: &mut u32, segment| {
            let first = *next;
            *next = first.saturating_add(segment.extents);
            Some((first, segment))
        })
    }
}
