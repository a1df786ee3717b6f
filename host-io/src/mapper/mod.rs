//! `sdm mapper`: the only privileged part of a host. It makes block devices of ranges of LUNs, sends their
//! reservations, and runs `lvm` on them.
//!
//! - `protocol`: the requests, and the worker's side of the socket.
//! - `service`: checks and answers them.
//! - `device_mapper`, `reservations`, `scsi`, `nvme`, `paths`: the kernel's interfaces.

mod device_mapper;
mod nvme;
mod paths;
mod protocol;
mod reservations;
mod scsi;
mod service;

pub use device_mapper::DeviceMapper;
pub use protocol::*;
pub use reservations::KEY_LOST;
pub use reservations::KEY_TAKEN;
pub use service::Backend;
pub use service::Service;
