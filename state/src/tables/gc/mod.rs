//! The rows of garbage collection.
//!
//! - `garbage`: what the catalog no longer references.
//! - `proof`: why it may be deleted, or is held.
//! - `plans`: the orders of operators.
//! - `audits`: the comparisons of a domain with the catalog.

pub mod audits;
pub mod garbage;
pub mod plans;
pub mod proof;
