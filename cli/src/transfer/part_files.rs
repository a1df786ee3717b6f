//! Tracks this process's temporary export and backup files, so that they are removed when a signal ends the process and
//! `Drop` does not run. A later command with the same request id removes what an earlier one left.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::ffi::OsString;
use std::fs::DirEntry;
use std::fs::File;
use std::fs::TryLockError;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::PoisonError;

/// How much of the target name the temporary name keeps. File names are limited to 255 bytes.
const NAME_PART_BYTES_MAX: usize = 180;

/// Separates the target name from the request id.
const MARK: &str = ".sdm-part-";

/// The temporary files that are not published yet.
#[derive(Debug, Default)]
pub struct PartFiles {
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    paths: BTreeSet<PathBuf>,
    closed: bool,
}

impl PartFiles {
    /// Creates and locks a temporary file. The lock shows later commands of the same request that it is in use.
    pub(super) fn create(&self, target: &Path, directory: &Path, request_id: &str) -> io::Result<(File, PathBuf)> {
        let path = directory.join(part_name(target, request_id));
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.closed {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the command is exiting"));
        }
        let file = File::options().write(true).read(true).create_new(true).open(&path)?;
        // Without locks on that file system, only the removal of leftovers is less careful.
        _ = file.try_lock();
        open.paths.insert(path.clone());
        Ok((file, path))
    }

    /// Stops tracking a file that was published or removed.
    pub(super) fn forget(&self, path: &Path) {
        self.open.lock().unwrap_or_else(PoisonError::into_inner).paths.remove(path);
    }

    /// Removes all tracked files and prevents new ones.
    pub fn remove_all(&self) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.closed = true;
        for path in std::mem::take(&mut open.paths) {
            // A leftover file is recognizable by its name.
            _ = std::fs::remove_file(path);
        }
    }
}

/// Removes the unlocked temporary files of this request from the directory.
pub(super) fn remove_leftovers(directory: &Path, request_id: &str) {
    for path in parts_of(directory, request_id) {
        if File::open(&path).is_ok_and(|file| file.try_lock_shared().is_ok()) {
            // A leftover file only takes space.
            _ = std::fs::remove_file(path);
        }
    }
}

/// Whether a command of this request is writing in the directory; false on a file system without locks. The probe uses
/// a shared lock, because NFS grants exclusive locks only to writers.
pub(super) fn has_writer(directory: &Path, request_id: &str) -> bool {
    let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    parts_of(directory, request_id).iter().any(|path| File::open(path).is_ok_and(is_locked))
}

fn parts_of(directory: &Path, request_id: &str) -> Vec<PathBuf> {
    let mark = format!("{MARK}{request_id}-");
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let is_part = |entry: &DirEntry| {
        let name = entry.file_name();
        let is_named = name.as_bytes().starts_with(b".") && contains(name.as_bytes(), mark.as_bytes());
        is_named && entry.file_type().is_ok_and(|kind| kind.is_file())
    };
    entries.filter_map(Result::ok).filter(is_part).map(|entry| entry.path()).collect()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn part_name(target: &Path, request_id: &str) -> OsString {
    let name = target.file_name().unwrap_or_default();
    let kept = name.as_bytes().get(..NAME_PART_BYTES_MAX).unwrap_or(name.as_bytes());
    let random: u64 = rand::random();
    let mut part = OsString::from(".");
    part.push(OsStr::from_bytes(kept));
    part.push(format!("{MARK}{request_id}-{random:016x}"));
    part
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0f0f0f0f-1111-4222-8333-444444444444";

    fn made(parts: &PartFiles, directory: &Path, request_id: &str) -> (File, PathBuf) {
        parts.create(&directory.join("out.img"), directory, request_id).unwrap()
    }

    #[test]
    fn exiting_process_removes_its_files_and_creates_no_more() {
        let directory = tempfile::tempdir().unwrap();
        let parts = PartFiles::default();
        let (_file, path) = made(&parts, directory.path(), ID);
        let (_, published) = made(&parts, directory.path(), ID);
        parts.forget(&published);
        parts.remove_all();
        assert_eq!((path.exists(), published.exists()), (false, true));
        assert!(parts.create(&directory.path().join("out.img"), directory.path(), ID).is_err());
    }

    #[test]
    fn only_leftovers_of_the_same_request_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let parts = PartFiles::default();
        let (left, own) = made(&parts, directory.path(), ID);
        drop(left);
        let (writing, in_use) = made(&parts, directory.path(), ID);
        let (other, others) = made(&parts, directory.path(), "0f0f0f0f-1111-4222-8333-555555555555");
        drop(other);
        assert!(has_writer(directory.path(), ID));
        remove_leftovers(directory.path(), ID);
        assert_eq!((own.exists(), in_use.exists(), others.exists()), (false, true, true));
        drop(writing);
        assert!(!has_writer(directory.path(), ID));
    }
}
