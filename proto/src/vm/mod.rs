//! Virtual machines, as members, workers and commands describe them.
//!
//! - [`paths`]: the stable paths of attached disks.
//! - `description`: a running VM.
//! - `qemu`: the known faults of QEMU.
//! - `stored`: a definition and the firmware state in the cluster.

mod description;
pub mod paths;
mod qemu;
mod stored;

pub use description::*;
pub use qemu::*;
pub use stored::*;
