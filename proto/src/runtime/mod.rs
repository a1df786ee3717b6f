//! The runtime modules.

mod blocking;
mod clock;
pub mod sync_check;

pub use blocking::BlockingPool;
pub use clock::BootClock;
pub use clock::Clock;
pub use clock::SimulatedClock;
