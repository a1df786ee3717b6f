//! Starts and stops a member.
//!
//! - `run`: the startup and shutdown sequence.
//! - `bootstrap`, `join`: create a cluster, or join one.
//! - `first_start`: prepares a data directory for one of those.
//! - `tasks`: starts and stops Raft and the background tasks.
//! - `setup_marker`: the file that records an unfinished bootstrap or join.
//! - `start_counter`: the file that counts starts, to detect old copies of the data directory.

pub(crate) mod bootstrap;
pub(crate) mod first_start;
pub(crate) mod join;
pub(crate) mod run;
pub(crate) mod setup_marker;
pub(crate) mod start_counter;
pub(crate) mod tasks;
