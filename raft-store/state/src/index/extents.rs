//! Indexes the rows of block domains: what is free, and which rows point to a row.

use crate::index::free_ranges::FreeRanges;
use crate::tables::table::Sum;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ExtentIndex {
    pub pools: imbl::OrdMap<DomainId, Pools>,
    /// The maps that name each allocation.
    pub users: Multimap<Token, PlacementId>,
    /// The maps of each domain that are in use, and those that are retired.
    pub maps: Multimap<DomainId, PlacementId>,
    pub retired: Multimap<DomainId, PlacementId>,
    pub grants_by_attempt: Multimap<Token, Token>,
    pub grants_by_worker: Multimap<WorkerId, Token>,
    pub grants_by_placement: Multimap<PlacementId, Token>,
    pub grants_by_disk: Multimap<DiskId, Token>,
    pub grants_by_reserve: Multimap<(DomainId, WorkerId), Token>,
    /// What the current entry has changed. Both are empty between entries.
    pub changed_disks: imbl::OrdSet<DiskId>,
    pub changed_reserves: imbl::OrdSet<(DomainId, WorkerId)>,
}

/// A cache of the hosts whose SCSI keys may need a change. A member that lacks it computes the same lists.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnsettledKeys {
    /// The checksums of the worker and domain tables for which the lists hold.
    pub sums: [Sum; 2],
    pub by_domain: imbl::OrdMap<DomainId, Vec<WorkerId>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Pools {
    pub extents: FreeRanges,
    pub volume_slots: FreeRanges,
    pub mark_slots: FreeRanges,
    /// What the retired maps hold.
    pub retired: Room,
}

impl Pools {
    pub(crate) fn free(&self) -> Room {
        Room { extents: self.extents.free(), volumes: self.volume_slots.free(), marks: self.mark_slots.free() }
    }
}

/// An amount of each pool.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Room {
    pub extents: u32,
    pub volumes: u32,
    pub marks: u32,
}

impl Room {
    pub(crate) fn covers(self, other: Self) -> bool {
        self.extents >= other.extents && self.volumes >= other.volumes && self.marks >= other.marks
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.zip(other, u32::saturating_add)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.zip(other, u32::saturating_sub)
    }

    fn zip(self, other: Self, combine: fn(u32, u32) -> u32) -> Self {
        Self {
            extents: combine(self.extents, other.extents),
            volumes: combine(self.volumes, other.volumes),
            marks: combine(self.marks, other.marks),
        }
    }
}

/// A set of values for each key, which counts them in constant time.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Multimap<K: Ord, V: Ord>(imbl::OrdMap<K, imbl::OrdSet<V>>);

impl<K: Ord + Copy, V: Ord + Copy> Multimap<K, V> {
    pub(crate) fn set(&mut self, key: K, value: V, is_present: bool) {
        let values = self.0.entry(key).or_default();
        if is_present {
            values.insert(value);
        } else {
            values.remove(&value);
        }
        if values.is_empty() {
            self.0.remove(&key);
        }
    }

    pub(crate) fn get(&self, key: K) -> impl Iterator<Item = V> + '_ {
        self.0.get(&key).into_iter().flatten().copied()
    }

    pub(crate) fn count(&self, key: K) -> usize {
        self.0.get(&key).map_or(0, imbl::OrdSet::len)
    }
}
