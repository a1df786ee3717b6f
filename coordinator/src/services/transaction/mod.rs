//! `TransactionService`.
//!
//! - `api`: the gRPC handlers; get, list, abort and retry.
//! - `watch`: streams the changes and progress of one transaction.
//! - `noop`: the empty transaction that benchmarks use.

mod api;
pub(crate) mod noop;
pub(crate) mod watch;

pub(crate) use api::*;
pub(crate) use noop::begin_noop;
