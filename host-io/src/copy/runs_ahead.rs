//! Lists a file's runs of data ahead of a copy. Each run takes two calls, which would otherwise hold up the reads.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::CopyError;
use super::Pipeline;
use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::DomainFile;

/// One lookup ends when it has found this many runs or this much data. The first ones are shorter, so that the copy starts.
const RUNS_MAX: usize = 64;
const DATA_BYTES_MAX: u64 = 8 << 20;

/// The result of one lookup.
struct Found {
    runs: VecDeque<Range<u64>>,
    /// The offset at which the next lookup continues; `None` after the last run.
    rest: Option<u64>,
}

/// The runs ascend, and are aligned for O_DIRECT except at the ends of the range.
pub(super) struct RunsAhead {
    file: Arc<dyn DomainFile>,
    end: u64,
    runs: VecDeque<Range<u64>>,
    /// At most one lookup.
    lookups: Pipeline<'static, Result<Found, CopyError>>,
}

impl RunsAhead {
    pub fn new(file: Arc<dyn DomainFile>, range: Range<u64>) -> Self {
        let mut lookups = Pipeline::new(file.io_threads());
        lookups.push_result(look_up(file.as_ref(), range.clone(), 1));
        Self { file, end: range.end, runs: VecDeque::new(), lookups }
    }

    /// `None` after the last run.
    pub fn next(&mut self) -> Result<Option<Range<u64>>, CopyError> {
        if self.runs.is_empty()
            && let Some(Found { runs, rest }) = self.lookups.wait()?.transpose()?
        {
            self.runs = runs;
            if let Some(start) = rest {
                let (file, end) = (Arc::clone(&self.file), self.end);
                let runs_max = (2 * self.runs.len()).min(RUNS_MAX);
                self.lookups.push(move || look_up(file.as_ref(), start..end, runs_max));
            }
        }
        Ok(self.runs.pop_front())
    }
}

fn look_up(file: &dyn DomainFile, mut range: Range<u64>, runs_max: usize) -> Result<Found, CopyError> {
    let alignment = DIRECT_ALIGNMENT as u64;
    let mut runs = VecDeque::new();
    let mut data_bytes = 0;
    while !range.is_empty() {
        if runs.len() >= runs_max || data_bytes >= DATA_BYTES_MAX {
            return Ok(Found { runs, rest: Some(range.start) });
        }
        let Some(run) = file.next_data(range.start).map_err(CopyError::Source)? else { break };
        let start = (run.start - run.start % alignment).max(range.start);
        let end = run.end.next_multiple_of(alignment).min(range.end);
        if start >= end {
            break;
        }
        runs.push_back(start..end);
        data_bytes += end - start;
        range.start = end;
    }
    Ok(Found { runs, rest: None })
}
