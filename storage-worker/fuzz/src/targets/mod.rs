//! The bodies of the fuzz targets. The test program `worker` includes them too, so CI compiles and lints them.
//!
//! Each module has `seeds`, which generates valid inputs, and `run`, which panics if an input violates a property and
//! returns whether the parser accepted it.

pub mod domain_files;
pub mod frames;
mod pieces;
pub mod qcow2;
pub mod vm_xml;
pub mod volume_meta;

use std::path::Path;

use sdm_storage_worker::driver::DomainDriver;
use sdm_storage_worker::driver::DomainFile;
use sdm_storage_worker::driver::EntryPath;
use sdm_storage_worker::driver::OpenHow;
use sdm_storage_worker::driver::Storage;
use sdm_test_support::worker::SimulatedFile;
use sdm_test_support::worker::SimulatedStorage;

/// All files are simulated, so no input reaches the host's file system.
const MOUNT: &str = "/srv";

fn storage() -> SimulatedStorage {
    let storage = SimulatedStorage::new();
    storage.mount(Path::new(MOUNT)).expect("a mount");
    storage
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime =
            tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(future))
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
