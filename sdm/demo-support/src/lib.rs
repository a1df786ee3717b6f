//! What `sdm demo` shares with the tests. It is part of the program, so it holds nothing that only tests need.
//!
//! - `process`: a child process and its log.
//! - `ports`: free ports on the loopback interface.
//! - `guest`: a guest that writes to its disks, and the check of its writes.
//! - `batches`, `model`: what the guest reports, and what its disks must then contain.

pub mod batches;
pub mod guest;
mod model;
mod ports;
mod process;

pub use ports::free_addresses;
pub use process::Process;
