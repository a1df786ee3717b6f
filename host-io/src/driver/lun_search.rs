//! Finds a LUN whose path has changed. It reads no data of other devices.

use super::block_device::BlockDevice;
use super::block_device::file_wwid;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;

/// The first entry of the directory, by name, that leads to the LUN.
pub(super) fn find(directory: &Path, wwid: &str) -> Option<PathBuf> {
    let paths = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    paths.filter(|path| wwid_at(path).is_some_and(|found| found == wwid)).min()
}

fn wwid_at(path: &Path) -> Option<String> {
    let metadata = fs::metadata(path).ok()?;
    if !metadata.file_type().is_block_device() {
        return metadata.is_file().then(|| file_wwid(metadata.ino(), 0));
    }
    let device = BlockDevice::new(metadata.rdev());
    // One path has the WWID of its multipath device, but not its redundancy.
    if device.is_path_of_multipath() {
        return None;
    }
    // Opening another kind of device can have side effects, and only a loop device needs it.
    let flags = if device.is_loop() { 0 } else { libc::O_PATH };
    let file = fs::OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    Some(device.wwid(file.as_fd()))
}
