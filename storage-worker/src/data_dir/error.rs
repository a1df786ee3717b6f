//! The errors of a worker's data directory.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("cannot {action} {path}", path = path.display())]
    Io {
        /// What was tried ("create", "lock", ...).
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("another worker process uses {path}; stop it, or give this one another --data-dir", path = path.display())]
    InUse { path: PathBuf },
    #[error(
        "{path} is not empty and is not a worker's data directory (it contains {found:?}); pass an empty or \
             new directory as --data-dir",
        path = path.display()
    )]
    Foreign {
        path: PathBuf,
        /// One of the unexpected entries.
        found: String,
    },
    #[error("{path} is corrupt ({problem}); restore it, or start over with an empty --data-dir", path = path.display())]
    Corrupt {
        path: PathBuf,
        /// Why the file cannot be parsed.
        problem: String,
    },
}
