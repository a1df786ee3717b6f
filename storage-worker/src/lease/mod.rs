//! sanlock leases, which prove through the storage that a lost host no longer writes.
//!
//! - `daemon`: the interface to a host's sanlock daemon, which the simulation replaces.
//! - [`format`](mod@format): the content of lease files.

mod daemon;
pub mod format;

pub use daemon::*;
