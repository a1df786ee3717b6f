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
