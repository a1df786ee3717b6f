//! `sdm mapper`: the only privileged part of a host. It makes block devices of ranges of LUNs, and knows nothing else.
//!
//! - `protocol`: the requests, and the worker's side of the socket.
//! - `service`: checks and answers them.
//! - `device_mapper`: the kernel's interface.

mod device_mapper;
mod protocol;
mod service;

pub use device_mapper::DeviceMapper;
pub use protocol::*;
pub use service::Backend;
pub use service::Service;
