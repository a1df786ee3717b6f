//! Operating system services.
//!
//! - `clock`: the monotonic clock.
//! - `blocking`: where blocking work runs.
//! - `buffer`: memory for direct I/O.
//! - `sync_check`: detects a file system that failed during an fsync.

mod blocking;
mod buffer;
mod clock;
pub mod sync_check;

pub use blocking::BlockingPool;
pub use buffer::BUFFER_BYTES;
pub use buffer::Buffer;
pub use clock::BootClock;
pub use clock::Clock;
pub use clock::unix_ms;

/// Whether this is a debug build. Large crates use it instead of `debug_assert!`, because their debug assertions are
/// off: the standard library's would slow down their build (docs/adr/0021).
pub const IS_DEBUG_BUILD: bool = cfg!(debug_assertions);
