//! The fuzz targets for the worker's parsers. The test program `worker` includes them, so CI compiles and lints them.

mod block_domain;
pub mod block_records;
mod chunks;
pub mod domain_files;
pub mod frames;
pub mod libvirt_replies;
pub mod lvm_text;
pub mod qcow2;
pub mod sanlock_replies;
mod scripted_socket;
pub mod vm_xml;
pub mod volume_meta;

use std::path::Path;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_test_support::fuzz::Target;
use sdm_test_support::fuzz::block_on;
use sdm_test_worker::SimulatedFile;
use sdm_test_worker::SimulatedStorage;

pub const TARGETS: &[Target] = &[
    Target { name: "block_records", seeds: block_records::seeds, run: block_records::run },
    Target { name: "domain_files", seeds: domain_files::seeds, run: domain_files::run },
    Target { name: "frames", seeds: frames::seeds, run: frames::run },
    Target { name: "libvirt_replies", seeds: libvirt_replies::seeds, run: libvirt_replies::run },
    Target { name: "lvm_text", seeds: lvm_text::seeds, run: lvm_text::run },
    Target { name: "qcow2", seeds: qcow2::seeds, run: qcow2::run },
    Target { name: "sanlock_replies", seeds: sanlock_replies::seeds, run: sanlock_replies::run },
    Target { name: "vm_xml", seeds: vm_xml::seeds, run: vm_xml::run },
    Target { name: "volume_meta", seeds: volume_meta::seeds, run: volume_meta::run },
];

/// All files are simulated, so no input reaches the host's file system.
const MOUNT: &str = "/srv";

fn storage() -> SimulatedStorage {
    let storage = SimulatedStorage::new();
    storage.mount(Path::new(MOUNT)).expect("a mount");
    storage
}

/// Creates or replaces a file below the mount point.
async fn put(storage: &SimulatedStorage, path: &str, bytes: &[u8]) -> SimulatedFile {
    let driver = storage.open_root(Path::new(MOUNT)).await.expect("the mount");
    let path = EntryPath::parse(path).expect("a path");
    let _ = driver.unlink(&path).await;
    let file = driver.open(&path, OpenHow::create(0o660)).await.expect("a new file");
    file.write_at(bytes, 0).expect("the file is written");
    file
}

fn content(file: &SimulatedFile) -> Vec<u8> {
    let mut bytes = vec![0; file.stat().expect("a size").bytes as usize];
    file.read_at(&mut bytes, 0).expect("the file is read");
    bytes
}
