//! Syncs a file and verifies that the file system did not fail meanwhile.
//!
//! If a file system shuts down because it cannot write its journal, a sync in progress can return success although the
//! data is lost. XFS removes the awaited checkpoint from a list and then treats it as written; ext4 shows the same
//! symptom. Later calls fail, but the member would already have acknowledged the write.
//!
//! Both file systems mark themselves as shut down first, so `sdm_proto::runtime::sync_check` detects it after each
//! sync. `chaos-tests sync-race` reproduces the problem.

use sdm_proto::runtime::sync_check::check_file_system;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Makes a file's data and length durable. The file must be open for writing. After an error, its contents cannot be
/// trusted.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()?;
    still_served(file)
}

/// Like [`sync_data`], but also syncs all metadata.
pub(super) fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()?;
    still_served(file)
}

/// Fails if the file system has shut down or the file was deleted. Data in a deleted file is lost when the process
/// exits.
fn still_served(file: &File) -> io::Result<()> {
    if file.metadata()?.nlink() == 0 {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the file was deleted while it was in use"));
    }
    check_file_system(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_checks_that_file_system_responds() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let file = File::create(&path).expect("made");
        sync_data(&file).expect("served");
        sync_all(&file).expect("served");
        // A read-only file syncs successfully, but fails the check that follows the sync.
        let refusing = File::open(&path).expect("opened");
        assert!(refusing.sync_data().is_ok());
        assert!(sync_data(&refusing).is_err());
        assert!(sync_all(&refusing).is_err());
    }

    #[test]
    fn deleted_file_is_not_durable() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let file = File::create(&path).expect("made");
        std::fs::remove_file(&path).expect("deleted");
        assert_eq!(sync_data(&file).map_err(|error| error.kind()), Err(io::ErrorKind::NotFound));
    }
}
