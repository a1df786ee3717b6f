//! What the tests of several crates share. The product does not depend on this crate.
//!
//! The simulated storage of a member and of a worker are the crates in `member/` and `worker/`. An edit of the state then
//! does not rebuild the worker's tests, and an edit of the worker does not rebuild the member's.

pub mod benchmark;
pub mod clock;
pub mod fuzz;
pub mod network;
pub mod skip;

use std::time::Duration;

/// How long a test waits for a condition. Most take a second, but a debug build on a loaded machine needs more.
pub const TIMEOUT: Duration = Duration::from_secs(60);
