//! The execute modules.

mod build;
mod chain;
mod classify_error;
mod local_copy;
mod merge;
mod repair;
mod resize;
mod run;
mod verify;

pub use run::run;
pub use run::run_on;
