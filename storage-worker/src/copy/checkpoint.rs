//! Syncs a running copy periodically and reports the durable offset. The supervisor decides whether a copy is resumed.

use sdm_proto::failpoint;

use crate::driver::DomainFile;
use crate::driver::StorageError;
use crate::order::Prefix;

use super::CopyPorts;

/// A resumed copy repeats at most about this many bytes of data.
const CHECKPOINT_BYTES: u64 = 1 << 30;
/// A resumed copy repeats at most about this much time.
const CHECKPOINT_INTERVAL_MS: u64 = 30_000;

/// Counts towards the next checkpoint.
pub(super) struct Checkpoints<'p> {
    ports: CopyPorts<'p>,
    last_bytes: u64,
    last_ms: u64,
}

impl<'p> Checkpoints<'p> {
    pub fn new(ports: CopyPorts<'p>, data_bytes: u64) -> Self {
        Self { ports, last_bytes: data_bytes, last_ms: (ports.now_ms)() }
    }

    /// Records that everything below `done_bytes` is written, of which `data_bytes` are not holes. If a checkpoint is
    /// due, syncs and reports it.
    pub fn note<F: DomainFile>(
        &mut self,
        target: &F,
        done_bytes: u64,
        data_bytes: u64,
        prefix: impl FnOnce() -> Option<Prefix>,
    ) -> Result<(), StorageError> {
        let now_ms = (self.ports.now_ms)();
        let is_due = data_bytes.saturating_sub(self.last_bytes) >= CHECKPOINT_BYTES
            || now_ms.saturating_sub(self.last_ms) >= CHECKPOINT_INTERVAL_MS;
        if is_due {
            if !failpoint::skips("plant.checkpoint-sync") {
                target.sync()?;
            }
            (self.ports.checkpoint)(done_bytes, prefix());
            self.last_bytes = data_bytes;
            // Read the clock again, because the sync may have been slow.
            self.last_ms = (self.ports.now_ms)();
        }
        Ok(())
    }
}
