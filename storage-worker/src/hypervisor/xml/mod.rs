//! libvirt's XML.
//!
//! - `document`: parses text within limits, and reports errors with their position.
//! - `definition`: reads a VM's definition.
//! - `elements`: writes disks, leases and the arguments of calls.
//! - `safety`: refuses disk options that would corrupt an sdm disk.
//! - `template`: fills in the disks of a user's file.

mod definition;
mod document;
mod elements;
mod safety;
mod template;

pub(super) use definition::layer_names;
pub use definition::mentions_sdm_disk;
pub(super) use definition::parse_active_vm;
pub use definition::parse_vm;
pub(super) use definition::relabels;
pub use document::BYTES_MAX;
pub use document::XmlError;
pub(super) use elements::copy_target;
pub(super) use elements::device_reference;
pub use elements::disk_element;
pub(super) use elements::fit_labels;
pub use elements::free_device;
pub use elements::lease_element;
pub(super) use elements::snapshot;
pub use safety::check_disks;
pub use template::DiskRef;
pub use template::FilledDisk;
pub use template::Template;
