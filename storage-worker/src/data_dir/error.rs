//! The errors of a worker's data directory.

use std::io;
use std::path::PathBuf;

/// The directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A system call failed.
    #[error("cannot {action} {path}", path = path.display())]
    Io {
        /// What was tried ("create", "lock", ...).
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another process holds the directory.
    #[error("another worker process uses {path}; stop it, or give this one another --data-dir", path = path.display())]
    InUse { path: PathBuf },
    /// The directory belongs to something else.
    #[error(
        "{path} is not empty and is not a worker's data directory (it contains {found:?}); pass an empty or \
             new directory as --data-dir",
        path = path.display()
    )]
    Foreign {
        path: PathBuf,
        /// A name found in it.
        found: String,
    },
    /// The identity file is damaged.
    #[error("{path} is corrupt ({problem}); restore it, or start over with an empty --data-dir", path = path.display())]
    Corrupt {
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
}
