//! The requests that pause jobs and set rate limits. These need no worker and finish in their first entry.

use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::values::Rate;
use serde::Deserialize;
use serde::Serialize;

/// A change of how fast jobs may run. A job is named by its transaction, and a `limit` of `None` removes the limit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ThrottleChange {
    PauseJob { txn: TxnId },
    ResumeJob { txn: TxnId },
    LimitJob { txn: TxnId, limit: Option<Rate> },
    LimitWorker { worker: WorkerId, limit: Option<Rate> },
    LimitDomain { domain: DomainId, limit: Option<Rate> },
}

impl ThrottleChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::PauseJob { .. } => "job-pause",
            Self::ResumeJob { .. } => "job-resume",
            Self::LimitJob { .. } => "job-limit",
            Self::LimitWorker { .. } => "worker-limit",
            Self::LimitDomain { .. } => "domain-limit",
        }
    }
}
