//! Checks of a history, independent of what recorded it.
//!
//! - `oracles`: linear-time checks of tokens, repeated requests and revisions
//! - `wgl`, `intervals`, `verdict`: the linearizability search
//! - `lock_model`, `lock_history`, `leases`: its model and input for locks
//! - `catalog_model`, `catalog_history`: its model and input for disks
//! - `suite`, `command`: run all checks, in memory or on a file
//! - `sample`: generates correct histories, for the tests

mod catalog_history;
mod catalog_model;
mod command;
mod intervals;
mod leases;
mod lock_history;
mod lock_model;
mod oracles;
mod suite;
mod verdict;
mod wgl;

#[cfg(test)]
mod brute_force;
#[cfg(test)]
mod literature;
#[cfg(test)]
mod random_histories;
#[cfg(test)]
mod sample;

pub use command::check_file;
pub use suite::check_chunk;
pub use suite::check_history;
pub use suite::is_decided;
pub use verdict::STEPS_MAX;
