//! The free numbers of one pool of a block domain: its extents, its volume slots or its mark slots.

use sdm_proto::block::ExtentRange;

/// Adjacent runs are joined, so the content depends only on the rows, and not on the order of their changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FreeRanges {
    /// The length of each run, by its first number.
    by_first: imbl::OrdMap<u32, u32>,
    by_length: imbl::OrdSet<(u32, u32)>,
    size: u32,
    free: u32,
}

impl FreeRanges {
    pub fn free(&self) -> u32 {
        self.free
    }

    /// Makes the pool at least this large.
    pub fn grow_to(&mut self, size: u32) {
        if size > self.size {
            self.give(ExtentRange { first: self.size, count: size - self.size });
            self.size = size;
        }
    }

    /// The free run that contains all of `run`.
    fn around(&self, run: ExtentRange) -> Option<ExtentRange> {
        let (&first, &count) = self.by_first.get_prev(&run.first)?;
        Some(ExtentRange { first, count }).filter(|free| run.end() <= free.end())
    }

    pub(crate) fn contains(&self, number: u32) -> bool {
        self.around(ExtentRange::one(number)).is_some()
    }

    /// The free parts of `run`, in order.
    pub(crate) fn within(&self, run: ExtentRange) -> impl Iterator<Item = ExtentRange> + '_ {
        let from = self.around(ExtentRange::one(run.first)).unwrap_or(run).first;
        let free = self.by_first.range(from..).map(|(&first, &count)| ExtentRange { first, count });
        free.take_while(move |free| free.first < run.end()).map(move |free| {
            let first = free.first.max(run.first);
            ExtentRange { first, count: free.end().min(run.end()).saturating_sub(first) }
        })
    }

    /// Marks a free run as used. Any other run is ignored here, and reported by the invariants.
    pub fn take(&mut self, run: ExtentRange) {
        let Some(free) = self.around(run) else { return };
        self.remove(free);
        self.insert(ExtentRange { first: free.first, count: run.first - free.first });
        self.insert(ExtentRange { first: run.end(), count: free.end() - run.end() });
    }

    pub fn give(&mut self, run: ExtentRange) {
        let before = run.first.checked_sub(1).and_then(|last| self.around(ExtentRange::one(last)));
        let after = self.around(ExtentRange::one(run.end()));
        for neighbor in before.into_iter().chain(after) {
            self.remove(neighbor);
        }
        let first = before.unwrap_or(run).first;
        self.insert(ExtentRange { first, count: after.unwrap_or(run).end().saturating_sub(first) });
    }

    /// How many numbers the longest `runs` runs have.
    pub(crate) fn in_longest(&self, runs: usize) -> u32 {
        self.by_length.iter().rev().take(runs).map(|(count, _)| *count).fold(0, u32::saturating_add)
    }

    pub fn lowest(&self) -> Option<u32> {
        self.by_first.get_min().map(|(first, _)| *first)
    }

    /// Up to `count` free numbers in one run. It starts at `next` if that is free. Otherwise it is part of the shortest
    /// run that is long enough, or else the longest run.
    pub fn choose(&self, count: u32, next: Option<u32>) -> Option<ExtentRange> {
        let adjacent = next.and_then(|first| Some((*self.by_first.get(&first)?, first)));
        let fitting = || self.by_length.get_next(&(count, 0)).or(self.by_length.get_max()).copied();
        adjacent.or_else(fitting).map(|(length, first)| ExtentRange { first, count: count.min(length) })
    }

    fn insert(&mut self, run: ExtentRange) {
        if run.count > 0 {
            self.by_first.insert(run.first, run.count);
            self.by_length.insert((run.count, run.first));
            self.free = self.free.saturating_add(run.count);
        }
    }

    fn remove(&mut self, run: ExtentRange) {
        self.by_first.remove(&run.first);
        self.by_length.remove(&(run.count, run.first));
        self.free = self.free.saturating_sub(run.count);
    }
}
