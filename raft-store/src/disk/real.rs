//! Opens a data directory on a real file system: creates it if needed, locks it and checks its layout.
//!
//! ```text
//! DATA_DIR/lock            flock of the process that runs this member, with its pid
//! DATA_DIR/identity.json   the member's identity
//! DATA_DIR/witness         how far the log has been made durable
//! DATA_DIR/log/            the log's segments
//! DATA_DIR/snapshots/      snap-TERM-NODE-INDEX
//! DATA_DIR/backups/        scheduled backups, unless they are configured elsewhere
//! DATA_DIR/archive/        the history; see `archive`
//! ```

use super::IDENTITY_FILE;
use super::WITNESS_FILE;
use super::member_disk::Closed;
use super::member_disk::Execution;
use super::member_disk::MemberDisk;
use super::real_files::RealFiles;
use super::real_files::drop_cached;
use super::real_files::sync_directory;
use super::segments::SegmentDatabase;
use crate::archive;
use crate::fatal::REPLACE_MEMBER;
use rustix::fs::FlockOperation;
use rustix::fs::flock;
use std::fs::File;
use std::fs::OpenOptions;
use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

const LOCK_FILE: &str = "lock";
const LOG_DIRECTORY: &str = "log";
const SNAPSHOT_DIRECTORY: &str = "snapshots";
/// Enough for a pid and a newline.
const PID_BYTES_MAX: u64 = 32;
/// What mkfs leaves in the root of a fresh ext4.
const LOST_AND_FOUND: &str = "lost+found";

/// Why a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenDataDirError {
    #[error(
        "the data directory {} is in use by another process{holder}; stop that process, or pass another \
             --data-dir", dir.display()
    )]
    InUse {
        dir: PathBuf,
        /// ` (pid N)` when the lock file says so.
        holder: String,
    },
    #[error(
        "the directory {} is not empty and holds no member (found {found}); pass a new or empty directory as \
             --data-dir", dir.display()
    )]
    Foreign {
        dir: PathBuf,
        /// The first few entries in the directory.
        found: String,
    },
    #[error("cannot {operation} {}: {source}; check the path, its owner and its mount", path.display())]
    Files { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "cannot open the log database {}: {source}; {hint}",
        dir.join(LOG_DIRECTORY).display(), hint = log_hint(source)
    )]
    Log { dir: PathBuf, source: io::Error },
}

fn log_hint(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free space on the file system of the data directory, then start this member again".to_owned()
        }
        io::ErrorKind::Unsupported => "nothing was changed".to_owned(),
        io::ErrorKind::InvalidData => format!("the log is damaged: {REPLACE_MEMBER}"),
        _ => format!(
            "check the disk of the data directory (dmesg, smartctl) and start this member again; if the disk \
                 is healthy, the log is damaged: {REPLACE_MEMBER}"
        ),
    }
}

/// The lock on a data directory. The kernel releases it when the process exits.
#[derive(Debug)]
pub(crate) struct DataDirLock {
    file: File,
    _closed: watch::Sender<()>,
}

impl Drop for DataDirLock {
    fn drop(&mut self) {
        // Unlock before the sender is dropped, because a waiter reopens the directory immediately.
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

fn lock(dir: &Path, closed: watch::Sender<()>) -> Result<DataDirLock, OpenDataDirError> {
    let path = dir.join(LOCK_FILE);
    let failed = |operation| {
        let path = path.clone();
        move |source| OpenDataDirError::Files { operation, path, source }
    };
    let mut file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).map_err(failed("open"))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut pid = String::new();
            let read = Read::take(&file, PID_BYTES_MAX).read_to_string(&mut pid).is_ok();
            let known = read && pid.trim().parse::<u32>().is_ok();
            let holder = if known { format!(" (pid {})", pid.trim()) } else { String::new() };
            return Err(OpenDataDirError::InUse { dir: dir.to_owned(), holder });
        }
        Err(errno) => return Err(failed("lock")(errno.into())),
    }
    // The pid is used only in the error message of a second process.
    file.set_len(0).map_err(failed("write"))?;
    file.write_all(format!("{}\n", std::process::id()).as_bytes()).map_err(failed("write"))?;
    Ok(DataDirLock { file, _closed: closed })
}

#[cfg(test)]
pub(super) fn lock_for_test(dir: &Path, closed: watch::Sender<()>) -> DataDirLock {
    lock(dir, closed).expect("the directory is not locked")
}

/// Refuses a non-empty directory unless it belongs to a member or to an interrupted first start.
fn refuse_foreign(dir: &Path) -> Result<(), OpenDataDirError> {
    let ours =
        [LOCK_FILE, LOG_DIRECTORY, SNAPSHOT_DIRECTORY, IDENTITY_FILE, WITNESS_FILE, LOST_AND_FOUND, archive::DIRECTORY];
    let failed = |source| OpenDataDirError::Files { operation: "list", path: dir.to_owned(), source };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if name == IDENTITY_FILE {
            return Ok(());
        }
        // A temporary identity file is left by a crash during the first start.
        if !ours.contains(&name.as_str()) && !name.starts_with(IDENTITY_FILE) {
            found.push(name);
        }
    }
    if found.is_empty() {
        return Ok(());
    }
    found.sort();
    found.truncate(3);
    Err(OpenDataDirError::Foreign { dir: dir.to_owned(), found: found.join(", ") })
}

/// Durably creates a directory and its missing parents.
fn make_dir(dir: &Path) -> Result<(), OpenDataDirError> {
    let failed = |operation, path: &Path| {
        let path = path.to_owned();
        move |source| OpenDataDirError::Files { operation, path, source }
    };
    let missing: Vec<&Path> = dir.ancestors().take_while(|above| !above.exists()).collect();
    std::fs::create_dir_all(dir).map_err(failed("create", dir))?;
    let sync_parent = |made: &Path| {
        let parent = made.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_directory(parent.unwrap_or(Path::new(".")))
    };
    // A name is durable only once the directory that holds it is synced.
    for made in &missing {
        sync_parent(made).map_err(failed("sync the parent of", made))?;
    }
    // An existing directory may be from a start that crashed before syncing. If its parent cannot be opened, another
    // user created it.
    match sync_parent(dir) {
        Err(error) if missing.is_empty() && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result.map_err(failed("sync the parent of", dir)),
    }
}

/// Opens and locks a member's directory. Blocks.
pub(crate) fn open(dir: &Path) -> Result<MemberDisk, OpenDataDirError> {
    make_dir(dir)?;
    refuse_foreign(dir)?;
    let (guard, closed) = Closed::pair();
    let lock = Arc::new(lock(dir, guard)?);
    make_dir(&dir.join(SNAPSHOT_DIRECTORY))?;
    make_dir(&dir.join(LOG_DIRECTORY))?;
    let witness = dir.join(WITNESS_FILE);
    drop_cached(&witness).map_err(|source| OpenDataDirError::Files { operation: "sync", path: witness, source })?;
    let log = SegmentDatabase::open(&dir.join(LOG_DIRECTORY), lock.clone())
        .map_err(|source| OpenDataDirError::Log { dir: dir.to_owned(), source })?;
    Ok(MemberDisk {
        log: Arc::new(log),
        root: Arc::new(RealFiles::new(dir.to_owned(), lock.clone())),
        snapshots: Arc::new(RealFiles::new(dir.join(SNAPSHOT_DIRECTORY), lock)),
        execution: Execution::Threads,
        closed,
    })
}
