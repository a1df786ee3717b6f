//! Test utilities for the local host.
//!
//! - `process`, `qemu`, `sanlock`: child processes.
//! - `scratch`, `mount`: temporary directories and mounts.
//! - `tools`, `skip`: external tools and test prerequisites.
//! - `wait`: polling for a condition.

// The benchmarks use only a part of it.
#![allow(dead_code, unused_imports)]

mod mount;
mod process;
mod qemu;
mod sanlock;
mod scratch;
mod tools;
mod wait;

pub use mount::Mount;
pub use process::Process;
pub use process::Stopped;
pub use process::children_of;
pub use process::send;
pub use process::spawn;
pub use qemu::open_in_qemu;
pub use qemu::qemu_name;
pub use sanlock::NEEDS_SANLOCK;
pub use sanlock::Sanlock;
pub use scratch::Scratch;
pub use sdm_test_support::TIMEOUT;
pub use sdm_test_support::skip;
pub use tools::Need;
pub use tools::libvirt_dir;
pub use tools::linux_guest_dir;
pub use tools::python;
pub use tools::ready;
pub use tools::run;
pub use tools::text;
pub use tools::try_run;
pub use wait::until;
pub use wait::within;
