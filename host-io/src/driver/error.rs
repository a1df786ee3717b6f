//! The errors of storage calls.

use std::error::Error;
use std::fmt::Display;
use std::fmt::Write;
use std::io;

use rustix::io::Errno;

use super::EntryKind;
use super::ownership::Denial;

#[derive(Debug, thiserror::Error)]
#[error("{operation} of `{entry}` failed: {}", self.reason())]
pub struct StorageError {
    /// The call: `open`, `write`, `fsync`, ...
    pub operation: &'static str,
    pub entry: String,
    pub kind: StorageErrorKind,
    #[source]
    pub source: io::Error,
}

/// The error categories that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StorageErrorKind {
    /// ENOSPC.
    #[error("no space is left on the file system")]
    NoSpace,
    /// ENOSPC from a LUN.
    #[error("the thin array behind this LUN is full")]
    ArrayFull,
    /// EDQUOT.
    #[error("the disk quota is exceeded")]
    Quota,
    /// EFBIG.
    #[error("the file system does not allow files of that size")]
    TooLarge,
    /// EROFS.
    #[error("the file system is mounted read-only")]
    ReadOnly,
    /// EACCES or EPERM.
    #[error("permission was denied")]
    AccessDenied,
    /// ESTALE: an NFS server no longer knows the file.
    #[error("the file handle is stale")]
    Stale,
    /// EIO and other signs of failing storage.
    #[error("the storage reported an input/output error")]
    Io,
    /// ENOENT.
    #[error("it does not exist")]
    NotFound,
    /// EEXIST.
    #[error("it already exists")]
    AlreadyExists,
    /// ENOTDIR.
    #[error("it is not a directory")]
    NotADirectory,
    /// ENOTEMPTY.
    #[error("the directory is not empty")]
    NotEmpty,
    /// EXDEV for a rename or link.
    #[error("the two paths are on different file systems")]
    OtherFileSystem,
    /// EMLINK: the file has as many names as the file system allows.
    #[error("the file has too many hard links")]
    TooManyLinks,
    #[error("it is {0}, which is not allowed there")]
    UnexpectedEntry(EntryKind),
    /// A lock of another process.
    #[error("another process uses it")]
    InUse,
    /// The directory has more entries than sdm ever creates.
    #[error("the directory has too many entries")]
    TooManyEntries,
    #[error("the system returned an error")]
    Other,
}

impl StorageError {
    pub fn new(operation: &'static str, entry: impl Into<String>, source: io::Error) -> Self {
        let kind = kind_of(&source);
        Self { operation, entry: entry.into(), kind, source }
    }

    /// An error that sdm detected, not one from a system call.
    pub fn of_kind(operation: &'static str, entry: impl Into<String>, kind: StorageErrorKind) -> Self {
        Self { operation, entry: entry.into(), kind, source: io::Error::other(kind.to_string()) }
    }

    /// The error of a lock that conflicts with the lock of `holders`.
    pub(super) fn in_use(entry: impl Into<String>, holders: &str) -> Self {
        let source = io::Error::other(format!("it is in use by {holders}"));
        Self { operation: "lock", entry: entry.into(), kind: StorageErrorKind::InUse, source }
    }

    pub(super) fn denied(operation: &'static str, entry: impl Into<String>, denial: Denial) -> Self {
        let source = io::Error::new(io::ErrorKind::PermissionDenied, denial);
        Self { operation, entry: entry.into(), kind: StorageErrorKind::AccessDenied, source }
    }

    /// How to give the worker access, if the driver has found out why it was denied.
    pub fn access_hint(&self) -> Option<&str> {
        self.source.get_ref()?.downcast_ref::<Denial>().map(|denial| denial.hint.as_str())
    }

    /// A source that names a lock's holder or the denied user must be shown even where causes are not.
    fn reason(&self) -> &dyn Display {
        if self.is(StorageErrorKind::InUse) || self.access_hint().is_some() { &self.source } else { &self.kind }
    }

    /// Whether the error says nothing about the entry, which may be present and intact.
    pub fn is_unreadable(&self) -> bool {
        use StorageErrorKind as Kind;
        matches!(self.kind, Kind::AccessDenied | Kind::Io | Kind::Stale | Kind::Other)
    }

    pub fn is(&self, kind: StorageErrorKind) -> bool {
        self.kind == kind
    }
}

fn kind_of(error: &io::Error) -> StorageErrorKind {
    let Some(errno) = error.raw_os_error().map(Errno::from_raw_os_error) else {
        return StorageErrorKind::Other;
    };
    match errno {
        Errno::NOSPC => StorageErrorKind::NoSpace,
        Errno::DQUOT => StorageErrorKind::Quota,
        Errno::FBIG => StorageErrorKind::TooLarge,
        Errno::ROFS => StorageErrorKind::ReadOnly,
        Errno::ACCESS | Errno::PERM => StorageErrorKind::AccessDenied,
        Errno::STALE => StorageErrorKind::Stale,
        Errno::IO | Errno::TIMEDOUT | Errno::NXIO | Errno::NODEV | Errno::NOTCONN | Errno::HOSTDOWN => {
            StorageErrorKind::Io
        }
        Errno::NOENT => StorageErrorKind::NotFound,
        Errno::EXIST => StorageErrorKind::AlreadyExists,
        Errno::NOTDIR => StorageErrorKind::NotADirectory,
        Errno::NOTEMPTY => StorageErrorKind::NotEmpty,
        Errno::XDEV => StorageErrorKind::OtherFileSystem,
        Errno::MLINK => StorageErrorKind::TooManyLinks,
        Errno::LOOP => StorageErrorKind::UnexpectedEntry(EntryKind::SymbolicLink),
        _ => StorageErrorKind::Other,
    }
}

/// Formats an error and its causes on one line, without repetitions.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.ends_with(&more) {
            // Writing to a String cannot fail.
            let _ = write!(text, ": {more}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_error_is_classified_and_includes_its_cause() {
        let error = StorageError::new("write", "images/a", io::Error::from_raw_os_error(28));
        assert!(error.is(StorageErrorKind::NoSpace));
        let text = chain(&error);
        assert!(text.contains("write of `images/a`") && text.contains("os error 28"), "{text}");
    }

    #[test]
    fn a_lock_conflict_names_the_holder_once() {
        let error = StorageError::in_use("images/a", "qemu-io (pid 7)");
        assert_eq!(error.to_string(), "lock of `images/a` failed: it is in use by qemu-io (pid 7)");
        assert_eq!(chain(&error), error.to_string());
    }
}
