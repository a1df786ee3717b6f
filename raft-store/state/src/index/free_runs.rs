//! The free numbers of one pool of a block domain: its extents, its volume slots or its mark slots.

use sdm_proto::block::Run;

/// Adjacent runs are joined, so the content depends only on the rows, and not on the order of their changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FreeRuns {
    /// The length of each run, by its first number.
    by_first: imbl::OrdMap<u32, u32>,
    by_length: imbl::OrdSet<(u32, u32)>,
    size: u32,
    free: u32,
}

impl FreeRuns {
    pub fn free(&self) -> u32 {
        self.free
    }

    /// Makes the pool at least this large.
    pub fn grow_to(&mut self, size: u32) {
        if size > self.size {
            self.give(Run { first: self.size, count: size - self.size });
            self.size = size;
        }
    }

    /// The free run that contains all of `run`.
    fn around(&self, run: Run) -> Option<Run> {
        let (&first, &count) = self.by_first.get_prev(&run.first)?;
        Some(Run { first, count }).filter(|free| run.end() <= free.end())
    }

    pub(crate) fn contains(&self, number: u32) -> bool {
        self.around(Run::one(number)).is_some()
    }

    /// The free parts of `run`, in order.
    pub(crate) fn within(&self, run: Run) -> impl Iterator<Item = Run> + '_ {
        let from = self.around(Run::one(run.first)).unwrap_or(run).first;
        let free = self.by_first.range(from..).map(|(&first, &count)| Run { first, count });
        free.take_while(move |free| free.first < run.end()).map(move |free| {
            let first = free.first.max(run.first);
            Run { first, count: free.end().min(run.end()).saturating_sub(first) }
        })
    }

    /// Marks a free run as used. Any other run is ignored here, and reported by the invariants.
    pub fn take(&mut self, run: Run) {
        let Some(free) = self.around(run) else { return };
        self.remove(free);
        self.insert(Run { first: free.first, count: run.first - free.first });
        self.insert(Run { first: run.end(), count: free.end() - run.end() });
    }

    pub fn give(&mut self, run: Run) {
        let before = run.first.checked_sub(1).and_then(|last| self.around(Run::one(last)));
        let after = self.around(Run::one(run.end()));
        for neighbor in before.into_iter().chain(after) {
            self.remove(neighbor);
        }
        let first = before.unwrap_or(run).first;
        self.insert(Run { first, count: after.unwrap_or(run).end().saturating_sub(first) });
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
    pub fn choose(&self, count: u32, next: Option<u32>) -> Option<Run> {
        let adjacent = next.and_then(|first| Some((*self.by_first.get(&first)?, first)));
        let fitting = || self.by_length.get_next(&(count, 0)).or(self.by_length.get_max()).copied();
        adjacent.or_else(fitting).map(|(length, first)| Run { first, count: count.min(length) })
    }

    fn insert(&mut self, run: Run) {
        if run.count > 0 {
            self.by_first.insert(run.first, run.count);
            self.by_length.insert((run.count, run.first));
            self.free = self.free.saturating_add(run.count);
        }
    }

    fn remove(&mut self, run: Run) {
        self.by_first.remove(&run.first);
        self.by_length.remove(&(run.count, run.first));
        self.free = self.free.saturating_sub(run.count);
    }
}
