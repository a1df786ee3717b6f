//! Indexes the rows of block domains: what is free, and which rows point to a row.

use crate::index::free_ranges::FreeRanges;
use crate::tables::table::Sum;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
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
    /// The free extents that may be allocated.
    pub extents: FreeRanges,
    /// The extents that may not be allocated, and the free ones among them.
    pub closed: ExtentSet,
    pub closed_extents: FreeRanges,
    pub volume_slots: FreeRanges,
    pub mark_slots: FreeRanges,
    /// What the retired maps hold, except closed extents.
    pub retired: Room,
}

impl Pools {
    pub(crate) fn take_extents(&mut self, run: ExtentRange) {
        self.change_extents(run, FreeRanges::take);
    }

    pub(crate) fn give_extents(&mut self, run: ExtentRange) {
        self.change_extents(run, FreeRanges::give);
    }

    fn change_extents(&mut self, run: ExtentRange, change: fn(&mut FreeRanges, ExtentRange)) {
        let mut open = ExtentSet::from_iter([run]);
        for part in self.closed.within(run) {
            open.remove(part);
            change(&mut self.closed_extents, part);
        }
        for part in open.runs() {
            change(&mut self.extents, *part);
        }
    }

    /// The free parts of a run, closed or not.
    pub(crate) fn unowned(&self, run: ExtentRange) -> Vec<ExtentRange> {
        let parts = self.extents.within(run).chain(self.closed_extents.within(run));
        let mut parts: Vec<_> = parts.filter(|part| part.count > 0).collect();
        parts.sort_unstable();
        parts
    }

    pub(crate) fn set_closed(&mut self, closed: ExtentSet) {
        let free = self.unowned(ExtentRange { first: 0, count: u32::MAX });
        for run in &free {
            self.take_extents(*run);
        }
        self.closed = closed;
        for run in free {
            self.give_extents(run);
        }
    }

    /// The number of these extents that are not closed.
    pub(crate) fn count_open(&self, runs: &[ExtentRange]) -> u32 {
        let open = |run: &ExtentRange| run.count - self.closed.within(*run).map(|part| part.count).sum::<u32>();
        runs.iter().map(open).fold(0, u32::saturating_add)
    }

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
