//! The garbage collector. Every member runs one: it proposes the deletion of garbage that is due in its applied state,
//! and `apply` checks each item again and picks the worker. The collector keeps no state, so a crash loses no work.
//!
//! - `plan`: selects what to delete.
//! - `run`: the loop.

mod plan;
mod run;

pub(crate) use run::Collector;
