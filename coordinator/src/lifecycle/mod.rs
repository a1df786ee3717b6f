//! The lifecycle modules.

pub(crate) mod bootstrap;
pub(crate) mod join;
pub(crate) mod run;
pub(crate) mod setup_marker;
pub(crate) mod start_counter;
pub(crate) mod tasks;
