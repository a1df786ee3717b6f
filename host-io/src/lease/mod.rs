//! sanlock leases, which prove through the storage that a lost host no longer writes.
//!
//! - `daemon`: the interface to a host's sanlock daemon, which the simulation replaces.
//! - `sanlock`, `connection`, `protocol`: the client of the real daemon.
//! - `verdict`, `failure`: what the daemon's view proves about a host; messages for its errors.
//! - [`format`](mod@format): the content of lease files.

mod connection;
mod daemon;
mod failure;
pub mod format;
mod protocol;
mod sanlock;
mod verdict;

pub use daemon::*;
pub use failure::*;
pub use sanlock::Sanlock;
