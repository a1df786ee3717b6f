//! Syncs a running copy periodically and reports the durable offset. The cluster decides whether a copy is resumed.

use sdm_proto::failpoint;

use crate::driver::DomainFile;
use crate::order::Prefix;

use super::CopyContext;
use super::CopyError;

/// A resumed copy repeats at most about this many bytes of data.
const CHECKPOINT_BYTES: u64 = 1 << 30;

/// The interval is this fraction of the time so far, within the bounds below. Each checkpoint takes a log entry.
const INTERVAL_DIVISOR: u64 = 16;
const INTERVAL_MIN_MS: u64 = 1_000;
const INTERVAL_MAX_MS: u64 = 30_000;

/// Counts towards the next checkpoint.
pub(crate) struct Checkpoints<'p> {
    context: CopyContext<'p>,
    start_ms: u64,
    last_bytes: u64,
    last_ms: u64,
}

impl<'p> Checkpoints<'p> {
    pub fn new(context: CopyContext<'p>, data_bytes: u64) -> Self {
        let start_ms = (context.now_ms)();
        Self { context, start_ms, last_bytes: data_bytes, last_ms: start_ms }
    }

    /// `data_bytes` counts what is written and not a hole.
    pub fn is_due(&self, data_bytes: u64) -> bool {
        let interval_ms = ((self.last_ms - self.start_ms) / INTERVAL_DIVISOR).clamp(INTERVAL_MIN_MS, INTERVAL_MAX_MS);
        data_bytes.saturating_sub(self.last_bytes) >= CHECKPOINT_BYTES
            || (self.context.now_ms)().saturating_sub(self.last_ms) >= interval_ms
    }

    /// Syncs and reports a prefix that is written.
    pub fn take(&mut self, target: &dyn DomainFile, prefix: Prefix) -> Result<(), CopyError> {
        if !failpoint::skips("plant.checkpoint-sync") {
            target.sync().map_err(|error| CopyError::target(error, 0))?;
        }
        self.last_bytes = prefix.data_bytes;
        (self.context.checkpoint)(prefix);
        // Read the clock after the sync, which may have been slow.
        self.last_ms = (self.context.now_ms)().max(self.last_ms);
        Ok(())
    }
}
