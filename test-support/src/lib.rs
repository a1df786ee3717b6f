//! What the tests of several crates share. The product does not depend on this crate.

pub mod benchmark;
pub mod clock;
pub mod fuzz;
pub mod member_disk;
pub mod network;
pub mod skip;
pub mod worker;

use std::time::Duration;

/// How long a test waits for a condition. Most take a second, but a debug build on a loaded machine needs more.
pub const TIMEOUT: Duration = Duration::from_secs(60);
