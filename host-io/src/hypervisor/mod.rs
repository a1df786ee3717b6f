//! The host's hypervisor, libvirt with QEMU.
//!
//! - `api`: the interface that the worker uses.
//! - [`paths`]: the stable paths of attached disks.
//! - [`xml`]: reads and writes libvirt's XML.
//! - `libvirt`: the client of libvirt's socket protocol.

mod api;
mod libvirt;

pub use api::*;
pub use libvirt::Libvirt;
pub use sdm_proto::vm::paths;
pub use sdm_vm_xml as xml;
