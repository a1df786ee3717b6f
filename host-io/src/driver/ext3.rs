//! Makes an empty ext3 file system in memory with the host's `mke2fs`, so that the program never gets a LUN.

use std::fs::File;
use std::io;

use rustix::fs::MemfdFlags;

use crate::programs::program;

/// Returns the file system as a sparse file of this size.
pub fn ext3_image(bytes: u64) -> io::Result<File> {
    let program = program::find("mke2fs").ok_or_else(|| io::Error::other("the program `mke2fs` is not installed"))?;
    let file = File::from(rustix::fs::memfd_create("ext3", MemfdFlags::CLOEXEC)?);
    file.set_len(bytes)?;
    let mut command = program::command(&program);
    let output = command.args(["-q", "-F", "-t", "ext3", "/proc/self/fd/0"]).stdin(file.try_clone()?).output()?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("`mke2fs` failed: {}", errors.trim())));
    }
    Ok(file)
}
