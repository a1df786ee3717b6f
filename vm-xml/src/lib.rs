//! Reads, checks and edits libvirt's XML.
//!
//! A module imports only the modules that are listed before it.
//!
//! - `document`: parses text within limits, and reports errors with their position.
//! - `edits`: changes parts of a text.
//! - `loader`, `layout`: the firmware, the machine type and the PCI addresses that libvirt has chosen.
//! - `definition`: reads a VM's definition.
//! - `elements`: writes disks, leases and the arguments of calls.
//! - `safety`: refuses disk options that would corrupt an sdm disk.
//! - `identity`: adds the UUID, MAC addresses and ports, so that a guest sees the same hardware at each start.
//! - `template`: fills in the disks of a user's file.
//! - `boot`: the order of the drives, and that of the boot devices.
//! - `stored`: converts between a user's file and a stored definition.
//! - `hardware`: the devices of a VM for display, and the files of its firmware.
//! - `omissions`: the parts of a VM that sdm does not store.
//! - `comparison`: the differences between two definitions.
//! - `copies`: the definition of a restored or cloned VM.
//! - `new_vm`, `settings`: the definition of a new VM, and changes of its memory, CPUs and networks.
//! - `adoption`: the disks of a libvirt VM, and the definition of its copy.
//! - `migration`: marks the definition of an incoming migration.
//! - `fragments`: splits a definition for validation.

#![forbid(unsafe_code)]

mod adoption;
mod boot;
mod comparison;
mod copies;
mod definition;
mod document;
mod edits;
mod elements;
mod fragments;
mod hardware;
mod identity;
mod layout;
mod loader;
mod migration;
mod new_vm;
mod omissions;
mod safety;
mod settings;
mod stored;
mod template;

pub use adoption::HostDisk;
pub use adoption::HostSource;
pub use adoption::adopted_definition;
pub use adoption::host_disks;
pub use adoption::host_files;
pub use adoption::writable_firmware;
pub use boot::boot_disk;
pub use boot::boot_order;
pub use boot::sorted_drives;
pub use comparison::differences;
pub use copies::clone_definition;
pub use copies::copy_definition;
pub use copies::is_seed_name;
pub use copies::seed_disk;
pub use copies::shared_endpoints;
pub use copies::shared_settings;
pub use copies::with_name;
pub use definition::layer_names;
pub use definition::mentions_sdm_disk;
pub use definition::parse_active_vm;
pub use definition::parse_vm;
pub use definition::relabels;
pub use document::BYTES_MAX;
pub use document::XmlError;
pub use elements::copy_target;
pub use elements::device_reference;
pub use elements::disk_element;
pub use elements::fit_labels;
pub use elements::free_device;
pub use elements::free_name;
pub use elements::has_serial_of;
pub use elements::lease_element;
pub use elements::plug_bus;
pub use elements::serial_element;
pub use elements::snapshot;
pub use fragments::fragments;
pub use hardware::FirmwareFile;
pub use hardware::TPM_DIRECTORY;
pub use hardware::cpus_and_memory;
pub use hardware::firmware_files;
pub use hardware::hardware;
pub use hardware::mac_addresses;
pub use layout::needs_new_port;
pub use layout::next_disk_address;
pub use migration::with_migration_token;
pub use new_vm::Boot;
pub use new_vm::NewVm;
pub use new_vm::clock_element;
pub use new_vm::new_definition;
pub use omissions::Omission;
pub use omissions::omissions;
pub use safety::check_disks;
pub use settings::with_settings;
pub use stored::cdrom_media;
pub use stored::disk_of_device;
pub use stored::foreign_devices;
pub use stored::parse_definition;
pub use stored::render;
pub use stored::reserved_devices;
pub use stored::used_devices;
pub use template::DiskRef;
pub use template::FilledDisk;
pub use template::Template;
pub use template::medium_element;
