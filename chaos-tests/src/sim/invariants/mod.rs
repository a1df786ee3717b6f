//! The invariants modules.

pub(crate) mod applied;
pub(crate) mod coverage;
pub(crate) mod deletions;
pub(crate) mod fencing;
pub(crate) mod final_checks;
pub(crate) mod log_probe;
pub(crate) mod observer;
