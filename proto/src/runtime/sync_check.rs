//! Checks that a file system is still working after an fsync, before the data is reported as durable.
//!
//! If a file system shuts down because it cannot write its journal, an fsync in progress can succeed although the data
//! is lost. XFS even reports success for later directory syncs. It does refuse all modifications from then on, so these
//! functions request one that changes nothing. That takes a few microseconds.

use rustix::fs::AtFlags;
use rustix::fs::StatxFlags;
use rustix::fs::fremovexattr;
use rustix::fs::statx;
use rustix::io::Errno;
use rustix::io::pwrite;
use std::io;
use std::os::fd::AsFd;

/// An attribute that is never set.
const ATTRIBUTE: &str = "user.sdm.served";

/// Fails if the file system of `file`, which must be open for writing, has shut down. XFS then fails `statx`, and ext4
/// fails an empty write.
pub fn check_file_system(file: impl AsFd) -> io::Result<()> {
    // An NFS client would otherwise ask its server.
    statx(&file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?;
    pwrite(&file, &[], 0)?;
    Ok(())
}

/// Fails if the directory's file system has shut down or become read-only.
pub fn check_directory_file_system(dir: impl AsFd) -> io::Result<()> {
    match fremovexattr(dir, ATTRIBUTE) {
        Err(error @ (Errno::IO | Errno::ROFS)) => Err(error.into()),
        // A missing attribute, or no support for attributes, shows that the file system works.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn responsive_file_system_passes_regardless_of_xattr_support() {
        let dir = std::env::temp_dir();
        for dir in [dir.as_path(), "/proc".as_ref(), "/dev".as_ref()] {
            assert!(check_directory_file_system(File::open(dir).unwrap()).is_ok(), "{}", dir.display());
        }
        let null = File::options().write(true).open("/dev/null").unwrap();
        assert!(check_file_system(null).is_ok());
    }
}
