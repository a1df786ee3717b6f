//! `TransactionService`.
//!
//! - `api`: the gRPC handlers; get, list, abort and retry.
//! - `watch`: streams the changes and progress of one transaction.
//! - `noop`: the empty transaction that benchmarks use.

pub(crate) mod api;
pub(crate) mod noop;
pub(crate) mod watch;
