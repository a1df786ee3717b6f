//! Indexes the rows of block domains: what is free, and which rows point to a row.

use crate::index::free_runs::FreeRuns;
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
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Pools {
    pub extents: FreeRuns,
    pub volume_slots: FreeRuns,
    pub mark_slots: FreeRuns,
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
