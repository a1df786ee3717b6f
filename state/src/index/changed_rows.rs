//! Tracks the rows that the last entry changed, so that waiters need not inspect every entry. Not replicated.

use sdm_proto::ids::TxnId;

/// A row that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Touched {
    /// A lock set was granted, or is gone.
    Lock(u64),
    /// A transaction, its work or the step of its task changed.
    Txn(TxnId),
    /// Any task or replica changed.
    Tasks,
}
