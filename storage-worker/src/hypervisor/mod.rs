//! The host's hypervisor, libvirt with QEMU.
//!
//! - `api`: the interface that the worker uses.

mod api;

pub use api::*;
