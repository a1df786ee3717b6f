//! Whether a file system still serves: what members and workers ask after each sync before they tell anybody that
//! something is durable.
//!
//! A sync that is under way while its file system gives up, because it cannot write its journal, may return without an
//! error although what it was for is lost; XFS syncs a folder without an error even long after. From that moment on it refuses
//! what would change something, and to ask for a change that changes nothing costs some microseconds (docs/adr/0011).

use rustix::fs::fremovexattr;
use rustix::fs::fstat;
use rustix::io::Errno;
use rustix::io::pwrite;
use std::io;
use std::os::fd::AsFd;

/// One that nobody sets.
const ATTRIBUTE: &str = "user.sdm.served";

/// Asks the file system of a file that is open for writing: XFS refuses to tell its length, ext4 to write no bytes.
///
/// # Errors
/// It gave up: nothing that was written since is known to be there.
pub fn file_is_served(file: impl AsFd) -> io::Result<()> {
    fstat(&file)?;
    pwrite(&file, &[], 0)?;
    Ok(())
}

/// Asks the file system of a folder: both refuse to remove an attribute, which is not there.
///
/// # Errors
/// It gave up, or was made read-only.
pub fn folder_is_served(folder: impl AsFd) -> io::Result<()> {
    match fremovexattr(folder, ATTRIBUTE) {
        Err(error @ (Errno::IO | Errno::ROFS)) => Err(error.into()),
        // That there is none, or that the file system knows no attributes, is an answer.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn what_serves_answers_whatever_it_knows_of_attributes() {
        let folder = std::env::temp_dir();
        for folder in [folder.as_path(), "/proc".as_ref(), "/dev".as_ref()] {
            assert!(folder_is_served(File::open(folder).unwrap()).is_ok(), "{}", folder.display());
        }
        let null = File::options().write(true).open("/dev/null").unwrap();
        assert!(file_is_served(null).is_ok());
    }
}
