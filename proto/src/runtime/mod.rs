//! Operating system services.
//!
//! - `clock`: the monotonic clock, real or simulated.
//! - `blocking`: where blocking work runs.
//! - `sync_check`: detects a file system that failed during an fsync.

mod blocking;
mod clock;
pub mod sync_check;

pub use blocking::BlockingPool;
pub use clock::BootClock;
pub use clock::Clock;
pub use clock::SimulatedClock;
