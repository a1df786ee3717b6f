//! Virtual machines, as members, workers and commands describe them.
//!
//! - [`paths`]: the stable paths of attached disks.
//! - `capacity`: the declared size of an imported disk.
//! - `layout`: the machine type and the addresses that libvirt has chosen.
//! - `description`: a running VM.
//! - `qemu`: the known faults of QEMU.
//! - `seed`: the configuration for cloud-init.
//! - `steps`: the failpoints of live operations.
//! - `stored`: a definition and the firmware state in the cluster.

mod capacity;
mod description;
mod layout;
pub mod paths;
mod qemu;
mod seed;
mod steps;
mod stored;

pub use capacity::*;
pub use description::*;
pub use layout::*;
pub use qemu::*;
pub use seed::*;
pub use steps::LIVE_STEPS;
pub use stored::*;
