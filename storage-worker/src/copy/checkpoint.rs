//! When a copy makes what it wrote durable in between, and tells. Who may go on from there is the supervisor's to know.

use sdm_proto::failpoint;
use serde::Deserialize;
use serde::Serialize;

use crate::driver::DomainFile;
use crate::driver::StorageError;

use super::CopyPorts;
use super::tree_hash::Subtree;

/// A copy that is resumed does again at most about so much work on fast storage ...
const CHECKPOINT_BYTES: u64 = 1 << 30;
/// ... and about so much time on slow storage.
const CHECKPOINT_INTERVAL_MS: u64 = 30_000;

/// The beginning of a file that is copied and durable, with its hash: whoever goes on from it need not read it again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    /// How many units are done.
    pub(super) units: u64,
    /// Bytes of data in them; the rest is holes.
    pub(super) data_bytes: u64,
    pub(super) subtrees: Vec<Subtree>,
}

/// Counts towards the next checkpoint.
pub(super) struct Checkpoints<'p> {
    ports: CopyPorts<'p>,
    last_bytes: u64,
    last_ms: u64,
}

impl<'p> Checkpoints<'p> {
    /// For a copy of which so much is durable already.
    pub fn new(ports: CopyPorts<'p>, durable_bytes: u64) -> Self {
        Self { ports, last_bytes: durable_bytes, last_ms: (ports.now_ms)() }
    }

    /// Everything below `done_bytes` was written. Syncs and tells when it is time; `prefix` is asked for then.
    pub fn note<F: DomainFile>(
        &mut self,
        target: &F,
        done_bytes: u64,
        prefix: impl FnOnce() -> Option<Prefix>,
    ) -> Result<(), StorageError> {
        let now_ms = (self.ports.now_ms)();
        let is_due = done_bytes.saturating_sub(self.last_bytes) >= CHECKPOINT_BYTES
            || now_ms.saturating_sub(self.last_ms) >= CHECKPOINT_INTERVAL_MS;
        if is_due {
            if !failpoint::skips("plant.checkpoint-sync") {
                target.sync()?;
            }
            (self.ports.checkpoint)(done_bytes, prefix());
            self.last_bytes = done_bytes;
            // The sync itself may have taken its time.
            self.last_ms = (self.ports.now_ms)();
        }
        Ok(())
    }
}
