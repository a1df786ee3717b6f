//! Locks a stopped member's data directory and opens a temporary copy of it.

use crate::backup::DEFAULT_DIRECTORY;
use crate::disk::Closed;
use crate::disk::IDENTITY_FILE;
use crate::disk::MemberDisk;
use crate::disk::OpenDataDirError;
use crate::open::OpenError;
use crate::open::Opened;
use crate::open::open;
use rustix::fs::FlockOperation;
use rustix::fs::flock;
use std::error::Error;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

const LOCK: &str = "lock";
const SNAPSHOTS: &str = "snapshots";
const LOST_AND_FOUND: &str = "lost+found";

/// Enough for a pid and a newline.
const PID_BYTES_MAX: u64 = 32;

/// Maximum copy depth. A data directory has one level of subdirectories; a database may add a few.
const DEPTH_MAX: usize = 8;

/// Why a data directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
pub enum StoppedError {
    #[error("{} holds no member ({missing} is missing)", dir.display())]
    NoMember {
        dir: PathBuf,
        /// The required entry that is missing.
        missing: &'static str,
    },
    #[error("the member of {} is running{holder}", dir.display())]
    Running {
        dir: PathBuf,
        /// ` (pid N)` when the lock file says so.
        holder: String,
    },
    /// The directory cannot be read, or the copy cannot be written.
    #[error("cannot {operation} {}: {source}", path.display())]
    Files { operation: &'static str, path: PathBuf, source: io::Error },
    /// The copy cannot be opened.
    #[error("{}: {}", dir.display(), with_original_path(dir, scratch, source))]
    Folder {
        dir: PathBuf,
        /// Path of the copy.
        scratch: PathBuf,
        source: OpenDataDirError,
    },
    /// The store in the copy cannot be opened.
    #[error("{}: {}", dir.display(), with_original_path(dir, scratch, source))]
    Content {
        dir: PathBuf,
        /// Path of the copy.
        scratch: PathBuf,
        source: OpenError,
    },
}

/// Replaces the path of the temporary copy with the original path in an error message.
fn with_original_path(dir: &Path, scratch: &Path, error: &dyn Error) -> String {
    error.to_string().replace(&scratch.display().to_string(), &dir.display().to_string())
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoppedError {
    move |source| StoppedError::Files { operation, path: path.to_owned(), source }
}

/// A temporary directory that is removed on drop.
#[derive(Debug)]
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(folder = %self.0.display(), %error, "cannot remove a scratch directory");
        }
    }
}

/// A locked data directory and the copy that is inspected.
#[derive(Debug)]
pub struct StoppedDataDir {
    // Field order matters: the copy is closed before it is removed.
    pub(super) disk: MemberDisk,
    scratch: Scratch,
    path: PathBuf,
    _lock: File,
}

impl StoppedDataDir {
    /// Locks a data directory and copies it below `scratch`, which needs space for the log. The original is never
    /// modified. Fails if a member is running on it, or if it is not a readable data directory.
    pub async fn open(dir: &Path, scratch: &Path) -> Result<Self, StoppedError> {
        let from = dir.to_owned();
        let below = scratch.to_owned();
        let copying = tokio::task::spawn_blocking(move || {
            let lock = lock(&from)?;
            let scratch = copy(&from, &below)?;
            Ok::<_, StoppedError>((lock, scratch))
        });
        let (lock, scratch) = copying.await.map_err(|panic| failed("copy", dir)(io::Error::other(panic)))??;
        let disk = MemberDisk::open(&scratch.0).await.map_err(|source| StoppedError::Folder {
            dir: dir.to_owned(),
            scratch: scratch.0.clone(),
            source,
        })?;
        Ok(Self { disk, scratch, path: dir.to_owned(), _lock: lock })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the copy as a starting member would, with the same errors.
    pub async fn opened(&self) -> Result<Opened, StoppedError> {
        open(&self.disk).await.map_err(|source| StoppedError::Content {
            dir: self.path.clone(),
            scratch: self.scratch.0.clone(),
            source,
        })
    }

    /// Closes and removes the copy. Everything opened from it must be dropped first.
    pub async fn close(self) {
        let closed: Closed = self.disk.closed();
        drop(self.disk);
        closed.wait().await;
        drop(self.scratch);
    }
}

/// Takes the data directory's lock without writing to the lock file.
fn lock(dir: &Path) -> Result<File, StoppedError> {
    let missing = |missing| StoppedError::NoMember { dir: dir.to_owned(), missing };
    let path = dir.join(LOCK);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing(LOCK)),
        Err(error) => return Err(failed("open", &path)(error)),
    };
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut pid = String::new();
            let read = Read::take(&file, PID_BYTES_MAX).read_to_string(&mut pid).is_ok();
            let known = read && pid.trim().parse::<u32>().is_ok();
            let holder = if known { format!(" (pid {})", pid.trim()) } else { String::new() };
            return Err(StoppedError::Running { dir: dir.to_owned(), holder });
        }
        Err(errno) => return Err(failed("lock", &path)(errno.into())),
    }
    if !dir.join(IDENTITY_FILE).exists() {
        return Err(missing(IDENTITY_FILE));
    }
    Ok(file)
}

fn copy(dir: &Path, below: &Path) -> Result<Scratch, StoppedError> {
    static COPIES: AtomicU64 = AtomicU64::new(0);
    let number = COPIES.fetch_add(1, Ordering::Relaxed);
    let path = below.join(format!("sdm-offline-{}-{number}", std::process::id()));
    std::fs::DirBuilder::new().mode(0o700).create(&path).map_err(failed("create", &path))?;
    let scratch = Scratch(path);
    for entry in std::fs::read_dir(dir).map_err(failed("list", dir))? {
        let entry = entry.map_err(failed("list", dir))?;
        let name = entry.file_name();
        let to = scratch.0.join(&name);
        if [LOCK, LOST_AND_FOUND, DEFAULT_DIRECTORY, crate::archive::DIRECTORY].iter().any(|skipped| name == *skipped) {
            continue;
        }
        if name == SNAPSHOTS { link_files(&entry.path(), &to)? } else { copy_tree(&entry.path(), &to, DEPTH_MAX)? }
    }
    Ok(scratch)
}

/// Symlinks the files, so that a rename or removal in the copy does not affect the originals.
fn link_files(from: &Path, to: &Path) -> Result<(), StoppedError> {
    std::fs::create_dir(to).map_err(failed("create", to))?;
    let from = std::fs::canonicalize(from).map_err(failed("open", from))?;
    for entry in std::fs::read_dir(&from).map_err(failed("list", &from))? {
        let entry = entry.map_err(failed("list", &from))?;
        let link = to.join(entry.file_name());
        std::os::unix::fs::symlink(entry.path(), &link).map_err(failed("link", &link))?;
    }
    Ok(())
}

fn copy_tree(from: &Path, to: &Path, depth: usize) -> Result<(), StoppedError> {
    let kind = std::fs::symlink_metadata(from).map_err(failed("stat", from))?;
    if kind.is_file() {
        std::fs::copy(from, to).map_err(failed("copy", from))?;
    } else if kind.is_dir() && depth > 0 {
        std::fs::create_dir(to).map_err(failed("create", to))?;
        for entry in std::fs::read_dir(from).map_err(failed("list", from))? {
            let entry = entry.map_err(failed("list", from))?;
            copy_tree(&entry.path(), &to.join(entry.file_name()), depth - 1)?;
        }
    }
    Ok(())
}
