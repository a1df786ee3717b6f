//! Jobs: the part of a transaction that moves data. A job builds or reads one placement.

use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use serde::Deserialize;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// Index of the entry that made it.
    pub id: u64,
    pub txn: TxnId,
    /// The domain that is written; None for an export.
    pub target: Option<DomainId>,
    /// The domain that is read; None for an import.
    pub source: Option<DomainId>,
    /// The estimated bytes to copy.
    pub total_bytes: u64,
    /// The space reserved on the target file system.
    pub reserved_bytes: u64,
    pub work: Work,
}

impl Job {
    /// The part of the reservation that is not allocated yet. The rest is already missing from the free space.
    #[must_use]
    pub fn unallocated_bytes(&self) -> u64 {
        let attempt = self.work.attempt.as_ref();
        let kept = || self.work.checkpoint.as_ref()?.allocated_bytes;
        let allocated = attempt.and_then(|attempt| attempt.allocated_bytes).or_else(kept);
        // Without a report, the durable bytes are the best estimate.
        self.reserved_bytes.saturating_sub(allocated.or(attempt.map(|attempt| attempt.checkpoint_bytes)).unwrap_or(0))
    }
}
