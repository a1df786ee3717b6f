//! The jobs' shares of rate limits, and a cache of their last division. Everyone who shows a job needs that division, and
//! it reads all jobs.

use crate::tables::table::Sum;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::values::Rate;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

/// What a limit is set on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    Job(TxnId),
    Worker(WorkerId),
    Domain(DomainId),
}

/// A job's part of the limit that restricts it most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share {
    pub rate: Rate,
    pub scope: Scope,
}

pub(crate) type Shares = BTreeMap<TxnId, Share>;

/// The clones of a state share this cache. Its key is the checksums of all tables that the division reads, so it never
/// changes a result.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastShares(Arc<Mutex<Option<Division>>>);

#[derive(Debug)]
struct Division {
    sums: [Sum; 4],
    shares: Arc<Shares>,
}

impl LastShares {
    pub(crate) fn get_or_compute(&self, sums: [Sum; 4], compute: impl FnOnce() -> Shares) -> Arc<Shares> {
        let last = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(division) = last().as_ref().filter(|division| division.sums == sums) {
            return division.shares.clone();
        }
        let shares = Arc::new(compute());
        *last() = Some(Division { sums, shares: shares.clone() });
        shares
    }
}
