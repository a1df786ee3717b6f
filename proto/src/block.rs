//! The extents of a block domain, which the state allocates and grants to workers (docs/adr/0030).
//!
//! Extents are numbered from 0 across all LUNs of a domain. Only workers know where on which LUN an extent is. Rows
//! store these types, so never rename a field.

use crate::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use uuid::Uuid;

/// The kind of the blocker by which a worker names the volume that has some space on a LUN.
pub const OWNER_BLOCKER: &str = "volume";

/// The default size of an extent, which is that of oVirt.
pub const EXTENT_BYTES: u64 = 128 << 20;

/// The sizes that an extent may have, if they are powers of two. LVM and sanlock align their areas to 1 MiB.
pub const EXTENT_BYTES_RANGE: std::ops::RangeInclusive<u64> = 1 << 20..=1 << 30;

/// The most volumes of a domain. Each takes 1 MiB for its lease, and a scan reads the metadata of all of them.
pub const VOLUMES_MAX: u32 = 50_000;

/// The most LUNs of a domain, so that their list fits its header.
pub const LUNS_MAX: usize = 32;

/// The most runs of one volume. Every order on the volume carries them.
pub const RANGES_MAX: usize = 2048;

/// The slot of an allocation that a scan found without a slot that it could keep. It has no metadata and no lease, so it
/// can only be deleted. The records of its extents may be damaged, or name other allocations.
pub const NO_SLOT: u32 = u32::MAX;

/// Where an attached domain has its header in the logical volume `leases`.
pub const ATTACHED_HEADER_OFFSET: u64 = 16 << 20;

/// The most extents that a short step discards. An array can take a second for each GiB.
const SHORT_DISCARD_EXTENTS: u32 = 8;

/// Adjacent extents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExtentRange {
    pub first: u32,
    pub count: u32,
}

impl ExtentRange {
    pub fn one(first: u32) -> Self {
        Self { first, count: 1 }
    }

    pub fn end(self) -> u32 {
        self.first.saturating_add(self.count)
    }

    pub fn extents(self) -> Range<u32> {
        self.first..self.end()
    }
}

/// A set of extents, as sorted runs that do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentSet(Vec<ExtentRange>);

impl ExtentSet {
    #[must_use]
    pub fn runs(&self) -> &[ExtentRange] {
        &self.0
    }

    #[must_use]
    pub fn count(&self) -> u32 {
        self.0.iter().map(|run| run.count).fold(0, u32::saturating_add)
    }

    /// Whether the run is not empty, and all of it is in the set.
    #[must_use]
    pub fn contains(&self, run: ExtentRange) -> bool {
        run.count > 0 && self.0.iter().any(|own| own.first <= run.first && run.end() <= own.end())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn overlaps(&self, run: ExtentRange) -> bool {
        self.within(run).next().is_some()
    }

    /// The parts of the run that are in the set.
    pub fn within(&self, run: ExtentRange) -> impl Iterator<Item = ExtentRange> + '_ {
        self.0.iter().filter_map(move |own| {
            let first = own.first.max(run.first);
            let count = own.end().min(run.end()).saturating_sub(first);
            (count > 0).then_some(ExtentRange { first, count })
        })
    }

    pub fn insert_all(&mut self, other: &Self) {
        for run in other.runs() {
            self.insert(*run);
        }
    }

    pub fn insert(&mut self, run: ExtentRange) {
        self.remove(run);
        let position = self.0.partition_point(|own| own.first < run.first);
        self.0.insert(position, run);
        // Joins the runs that touch.
        self.0.dedup_by(|next, last| {
            let touches = last.end() == next.first;
            if touches {
                last.count += next.count;
            }
            touches
        });
    }

    pub fn remove(&mut self, run: ExtentRange) {
        let between = |first: u32, end: u32| ExtentRange { first, count: end.saturating_sub(first) };
        let remainders = |own: &ExtentRange| {
            let before = between(own.first, own.end().min(run.first));
            let after = between(own.first.max(run.end()), own.end());
            [before, after]
        };
        self.0 = self.0.iter().flat_map(remainders).filter(|part| part.count > 0).collect();
    }

    /// Removes up to `count` adjacent extents. They start at `next` if possible.
    pub fn take(&mut self, count: u32, next: Option<u32>) -> Option<ExtentRange> {
        if count == 0 {
            return None;
        }
        let preferred = self.0.iter().find(|own| Some(own.first) == next);
        let own = preferred.or(self.0.first())?;
        let run = ExtentRange { first: own.first, count: own.count.min(count) };
        self.remove(run);
        Some(run)
    }
}

impl FromIterator<ExtentRange> for ExtentSet {
    fn from_iter<I: IntoIterator<Item = ExtentRange>>(runs: I) -> Self {
        let mut set = Self::default();
        for run in runs.into_iter().filter(|run| run.count > 0) {
            set.insert(run);
        }
        set
    }
}

/// The storage of one volume. It is to a block domain what an inode is to a file domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// Never reused. A merge by copying gives the same volume a new allocation.
    pub id: Token,
    pub volume: Uuid,
    /// The position of its metadata and of its lease.
    pub slot: u32,
    /// In the order of the volume's bytes.
    pub runs: Vec<ExtentRange>,
}

impl Allocation {
    pub fn extents(&self) -> impl Iterator<Item = u32> + '_ {
        self.runs.iter().flat_map(|run| run.extents())
    }

    pub fn extent_count(&self) -> u32 {
        self.runs.iter().map(|run| run.count).fold(0, u32::saturating_add)
    }

    pub fn append(&mut self, run: ExtentRange) {
        match self.runs.last_mut() {
            Some(last) if last.end() == run.first => last.count += run.count,
            _ => self.runs.push(run),
        }
    }

    /// Keeps the first `count` extents.
    pub fn truncate(&mut self, mut count: u32) {
        self.runs.retain_mut(|run| {
            run.count = run.count.min(count);
            count -= run.count;
            run.count > 0
        });
    }
}

/// The storage of one placement, published or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementMap {
    pub placement: Uuid,
    /// The position of its mark. `None` for extents that a scan found without a mark.
    pub slot: Option<u32>,
    /// Base first.
    pub volumes: Vec<MappedVolume>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedVolume {
    pub allocation: Allocation,
    /// The number of placements that name the allocation, including this one.
    pub users: u32,
}

/// All that an order may read and write of a block domain's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedExtents {
    pub maps: Vec<PlacementMap>,
    /// Why the order's new placement has no map, or why its volumes get no more extents.
    pub shortage: Option<Shortage>,
    #[serde(default)]
    pub disposal: Disposal,
    /// For a deletion: the placement that has replaced the garbage, without its volumes. On a restored LUN that lacks its
    /// mark, the garbage is the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<PlacementMap>,
}

/// What a domain does with data that no volume needs (docs/adr/0039). The default leaves it, as release 0.3 does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disposal {
    /// A deletion discards its extents, and zeroing may unmap blocks.
    pub discards: bool,
    /// A deletion zeroes its extents first.
    pub erases: bool,
}

impl Disposal {
    /// Whether the deletion of so many extents takes too long for a step.
    #[must_use]
    pub fn is_slow(self, extents: u32) -> bool {
        (self.erases && extents > 0) || (self.discards && extents > SHORT_DISCARD_EXTENTS)
    }
}

impl GrantedExtents {
    /// Whether a deletion of these maps is quick enough to share a process with other steps.
    pub(crate) fn is_deletion_short(&self) -> bool {
        let volumes = self.maps.iter().flat_map(|map| &map.volumes);
        !self.disposal.is_slow(volumes.map(|mapped| mapped.allocation.extent_count()).fold(0, u32::saturating_add))
    }
}

/// The text of a `NO_SPACE` refusal. Only the cluster knows the cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    pub message: String,
    pub hint: String,
}

/// A running attempt's request for an allocation of at least this size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedExtents {
    pub allocation: Token,
    pub bytes: u64,
}

/// What the cluster knows about the LUNs of a domain. The header on the first LUN has the whole layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockLayout {
    pub extent_bytes: u64,
    /// The extents for volumes. Growth appends to them.
    pub extents: u32,
    pub volume_slots: u32,
    pub mark_slots: u32,
    /// The offsets on the first LUN of the logical volumes `ids` and `leases`.
    pub lockspace_offset: u64,
    pub leases_offset: u64,
    pub luns: Vec<Lun>,
    /// The extents of the LUNs that have left the domain. Their numbers are not used again.
    #[serde(default, skip_serializing_if = "ExtentSet::is_empty")]
    pub removed: ExtentSet,
}

impl BlockLayout {
    /// The size of all extents that exist.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.bytes_of(self.extents.saturating_sub(self.removed.count()))
    }

    /// The offset on the first LUN of the lease of a volume's slot, or else of the domain lease. oVirt uses the same
    /// offsets.
    pub fn lease_offset(&self, slot: Option<u32>) -> u64 {
        let offset_mib = slot.map_or(1, |slot| 100 + u64::from(slot));
        self.leases_offset.saturating_add(offset_mib << 20)
    }

    /// Where the header is on the first LUN: of a domain that sdm created, and of an attached one.
    pub fn header_offsets(&self) -> [u64; 2] {
        let created = self.lease_offset(Some(self.volume_slots)).checked_next_multiple_of(self.extent_bytes);
        [created.unwrap_or(0), self.leases_offset.saturating_add(ATTACHED_HEADER_OFFSET)]
    }

    /// The number of extents that hold `bytes`.
    pub fn extents_for(&self, bytes: u64) -> u32 {
        u32::try_from(bytes.div_ceil(self.extent_bytes.max(1))).unwrap_or(u32::MAX)
    }

    pub fn bytes_of(&self, extents: u32) -> u64 {
        self.extent_bytes.saturating_mul(extents.into())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lun {
    /// The same on every host.
    pub path: String,
    /// What distinguishes it from its clones.
    pub wwid: String,
    /// The size that the domain uses.
    pub bytes: u64,
}

/// A LUN and its extents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunExtents {
    pub wwid: String,
    pub extents: ExtentSet,
}

/// What a worker must know about a domain's LUNs, and cannot read from the header (docs/adr/0040).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedLuns {
    /// Set once the domain has accepted LUNs. Its former first LUN still has a valid label and header.
    pub first_wwid: Option<String>,
    /// The WWID of the first LUN in the catalog. A worker looks for it if the path does not lead to the domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sought_wwid: Option<String>,
    /// The directories of the recorded paths, in which a worker looks for a LUN whose path has changed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub directories: BTreeSet<PathBuf>,
    /// The WWIDs of the LUNs that the order does not open.
    pub missing: Vec<String>,
    /// The order tries all LUNs, and reports the missing ones instead of failing.
    pub finds_missing: bool,
}

/// What a probe found wrong with a block domain that its host still reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunFault {
    pub kind: LunFaultKind,
    /// The position of the first LUN that has it.
    pub lun: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LunFaultKind {
    LabelLost,
    /// A copy of the header is damaged.
    HeaderDamaged,
    ReadOnly,
    /// The worker has the option `vms`, but its mapper does not answer.
    NoMapper,
    /// The LUN has no reservation, although the domain is fenced by one.
    NotReserved,
    /// A path of the host lacks its key, for example after a new login.
    PathNotRegistered,
    /// The LUN is reserved, and no path has the host's key.
    KeyRemoved,
    /// The LUN has a reservation of another type.
    ForeignReservation,
    /// The LUN has a key that the cluster does not know, or has revoked.
    UnknownKey,
    /// The host has found the LUN at another path than the recorded one. Stored from level 11 on.
    PathChanged,
    /// No path lets the host read the LUN's reservation. Stored from level 11 on.
    KeysUnreadable,
    /// Also stands for the faults of later releases.
    #[serde(other)]
    Unknown,
}

/// The choices for a new block domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockOptions {
    /// The first one gets the domain's metadata and leases.
    pub devices: Vec<String>,
    pub extent_bytes: u64,
    /// The number of volume slots. `None` chooses it by the size of the first LUN.
    pub volumes: Option<u32>,
    /// The I/O timeout that is written to the lockspace.
    pub io_timeout_s: u16,
}

/// The result of creating or extending a block domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutResult {
    pub layout: BlockLayout,
    /// Whether the host's sanlock daemon answers.
    pub has_sanlock: bool,
}

/// One page of what the marks and owner records of a domain say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPage {
    pub layout: BlockLayout,
    /// By rising placement id. Allocations that no mark names are listed under the placement that their records name.
    pub placements: Vec<RecordedPlacement>,
    /// The extents whose owner record is neither empty nor valid. On the first page only.
    pub damaged: Vec<ExtentRange>,
    /// Where the next page starts; `None` on the last page.
    pub next_after: Option<Uuid>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPlacement {
    /// It has only extents whose use has begun, so a volume can have fewer than the state granted.
    pub map: PlacementMap,
    /// The attempt that created it, and that attempt's cluster.
    pub token: Token,
    pub cluster: Uuid,
    pub is_published: bool,
    /// The allocations that lack a position or have two extents for one. Their runs hold every extent that names them.
    pub broken: Vec<Token>,
}
