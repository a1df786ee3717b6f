//! Splits a file into units of 1 MiB, each with its data ranges from the hole map.

use std::ops::Range;
use std::sync::Arc;

use crate::driver::DomainFile;

use super::CopyError;
use super::UNIT_BYTES;
use super::runs_ahead::RunsAhead;
use super::tree_hash::unit_count;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unit {
    pub index: u64,
    pub start: u64,
    /// Its length: a whole unit, except for the file's last.
    pub length: usize,
    /// Data ranges relative to `start`, ascending and disjoint. Empty if the unit is a hole.
    pub data: Vec<Range<usize>>,
}

/// Walks a file unit by unit. Sync the file first: some file systems do not map what is still in the cache.
pub(super) struct Units {
    runs: RunsAhead,
    bytes: u64,
    next: u64,
    visits_holes: bool,
    /// The current or next run of data; `None` after the last one.
    run: Option<Range<u64>>,
}

/// The bytes of data from `at` on, by the file's hole map. It explains a lack of space, so an error only ends the count.
pub(super) fn data_bytes(file: &dyn DomainFile, mut at: u64) -> u64 {
    let mut total = 0_u64;
    while let Ok(Some(run)) = file.next_data(at) {
        total = total.saturating_add(run.end - run.start);
        at = run.end;
    }
    total
}

impl Units {
    /// Walks the data in `range` of a file of `bytes` bytes. Units without data are skipped unless `visits_holes`.
    pub fn new(
        file: Arc<dyn DomainFile>,
        bytes: u64,
        range: Range<u64>,
        visits_holes: bool,
    ) -> Result<Self, CopyError> {
        let mut runs = RunsAhead::new(file, range.start..range.end.min(bytes));
        let run = runs.next()?;
        Ok(Self { runs, bytes, next: range.start / UNIT_BYTES as u64, visits_holes, run })
    }

    /// Returns the next unit. Each run of data that starts in the unit is passed to `on_run` in full.
    pub fn next(
        &mut self,
        mut on_run: impl FnMut(&Range<u64>) -> Result<(), CopyError>,
    ) -> Result<Option<Unit>, CopyError> {
        if !self.visits_holes {
            let Some(run) = &self.run else { return Ok(None) };
            self.next = self.next.max(run.start / UNIT_BYTES as u64);
        }
        if self.next >= unit_count(self.bytes) {
            return Ok(None);
        }
        let index = self.next;
        let start = index * UNIT_BYTES as u64;
        let end = (start + UNIT_BYTES as u64).min(self.bytes);
        let mut data = Vec::new();
        while let Some(run) = self.run.clone().filter(|run| run.start < end) {
            if run.start >= start {
                on_run(&run)?;
            }
            let part = run.start.max(start)..run.end.min(end);
            data.push(to_usize(part.start - start)..to_usize(part.end - start));
            if run.end > end {
                break;
            }
            self.run = self.runs.next()?;
        }
        self.next += 1;
        Ok(Some(Unit { index, start, length: to_usize(end - start), data }))
    }
}

/// Offsets within a unit fit.
fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(UNIT_BYTES)
}
