//! Values that the command line parses or prints, and that members use. They are here so that the command line does not
//! depend on the state.
//!
//! `apply` uses `labels` and `retention`, so a change of their rules needs a feature level.

pub mod labels;
pub mod points;
mod raft_timing;
mod rate;
pub mod retention;
mod unit;

pub use raft_timing::RaftTiming;
pub use rate::Rate;
pub use unit::Unit;

/// The tables of the state that `sdm offline replay --dump` prints.
pub const STATE_TABLES: &[&str] = &[
    "meta",
    "members",
    "sessions",
    "workers",
    "locks",
    "domains",
    "disks",
    "volumes",
    "placements",
    "transactions",
    "jobs",
    "garbage",
    "hashes",
    "attachments",
    "runs",
    "projections",
    "certificates",
];
