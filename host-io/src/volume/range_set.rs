//! A set of byte ranges, in which adjacent ranges are merged.

use std::collections::BTreeMap;
use std::ops::Range;

/// Maps the end of each range to its start.
#[derive(Debug, Default)]
pub struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    pub fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        while let Some((&other_end, &other_start)) = self.0.range(start..).next()
            && other_start <= end
        {
            start = start.min(other_start);
            end = end.max(other_end);
            self.0.remove(&other_end);
        }
        self.0.insert(end, start);
    }

    /// The first part of `within` that is in the set.
    pub fn first_in(&self, within: Range<u64>) -> Option<Range<u64>> {
        let (end, start) = self.0.range(within.start.saturating_add(1)..).next()?;
        Some(within.start.max(*start)..within.end.min(*end)).filter(|found| !found.is_empty())
    }

    /// The first range below `end` that is not in the set.
    pub fn first_gap(&self, end: u64) -> Option<Range<u64>> {
        let start = self.first_in(0..end).filter(|first| first.start == 0).map_or(0, |first| first.end);
        let gap_end = self.first_in(start..end).map_or(end, |next| next.start);
        Some(start..gap_end).filter(|gap| !gap.is_empty())
    }

    /// The parts of `within` that are not in the set.
    pub fn gaps(&self, mut within: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        while !within.is_empty() {
            let next = self.first_in(within.clone()).unwrap_or(within.end..within.end);
            if within.start < next.start {
                gaps.push(within.start..next.start);
            }
            within.start = next.end;
        }
        gaps
    }

    pub fn end(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(end, _)| *end)
    }
}
