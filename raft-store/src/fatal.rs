//! Records the first failure of the member's disk. After it, nothing is written or acknowledged and the process exits.
//!
//! A failed write is never retried, because after a failed fsync the kernel may drop the data and report success the
//! next time. A restart is safe: it reads the log from disk, not from the page cache.

use std::fmt;
use std::io;
use std::sync::Arc;
use tokio::sync::watch;

/// The hint for a member that lost acknowledged data. Restarting it could make it vote twice, or count towards a
/// majority without the entries that it acknowledged.
pub(crate) const REPLACE_MEMBER: &str = "keep the data directory for analysis and do not restart this member; \
    start a new member under another name with an empty directory and --join, \
    then replace the old one: sdm member replace OLD --with NEW";

/// Follows the version number in errors about data from before the first release.
pub(crate) const OLD_BUILD: &str = "which is from an unsupported development build of sdm";

/// Why the member stopped.
#[derive(Clone, Debug)]
pub struct FatalError {
    operation: String,
    kind: io::ErrorKind,
    source: Arc<io::Error>,
}

impl FatalError {
    /// `operation` names what failed, such as "writing the log".
    pub fn new(operation: impl Into<String>, error: io::Error) -> Self {
        FatalError { operation: operation.into(), kind: error.kind(), source: Arc::new(error) }
    }

    pub fn kind(&self) -> io::ErrorKind {
        self.kind
    }

    fn hint(&self) -> String {
        match self.kind {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "free space on the file system of the data directory, then start this member again".to_owned()
            }
            io::ErrorKind::InvalidData => format!("the data is damaged: {REPLACE_MEMBER}"),
            io::ErrorKind::NotFound => {
                "find out what deleted the file; if there are other members, start a new one under another \
                     name with an empty directory and --join, then replace the old one (sdm member replace OLD \
                     --with NEW); otherwise see `sdm backup restore`"
                    .to_owned()
            }
            io::ErrorKind::Unsupported => "start this member with the newer version of sdm".to_owned(),
            _ => format!(
                "check the disk of the data directory (dmesg, smartctl) and start this member again; if the \
                     disk is broken: {REPLACE_MEMBER}"
            ),
        }
    }
}

impl fmt::Display for FatalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let before = match self.kind {
            io::ErrorKind::NotFound => "Previously acknowledged entries now exist only on the other members",
            _ => "Previously acknowledged entries are safe",
        };
        write!(
            f,
            "this member stops: {} failed: {}. {before}; nothing was acknowledged since. Next: {}",
            self.operation,
            self.source,
            self.hint()
        )
    }
}

impl std::error::Error for FatalError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.source.as_ref())
    }
}

impl From<&FatalError> for io::Error {
    fn from(error: &FatalError) -> Self {
        io::Error::new(error.kind, error.clone())
    }
}

/// A handle on the member's first disk failure. Clones share it.
#[derive(Clone, Debug)]
pub struct Fatal {
    first: Arc<watch::Sender<Option<FatalError>>>,
}

impl Default for Fatal {
    fn default() -> Self {
        Fatal { first: Arc::new(watch::Sender::new(None)) }
    }
}

impl Fatal {
    /// Records the failure if it is the first, and returns the first as an I/O error.
    pub fn fail(&self, operation: &str, error: io::Error) -> io::Error {
        self.first.send_if_modified(|first| {
            if first.is_some() {
                return false;
            }
            let fatal = FatalError::new(operation, error);
            tracing::error!(operation, error = %fatal.source, "{fatal}");
            *first = Some(fatal);
            true
        });
        self.check().err().unwrap_or_else(|| io::Error::other("a recorded failure was lost"))
    }

    /// Returns the first failure as an error, if there was one.
    pub fn check(&self) -> io::Result<()> {
        match self.first.borrow().as_ref() {
            None => Ok(()),
            Some(first) => Err(first.into()),
        }
    }

    /// The first failure, if there was one.
    pub fn get(&self) -> Option<FatalError> {
        self.first.borrow().clone()
    }

    /// Waits for the first failure.
    pub async fn wait(&self) -> FatalError {
        let mut first = self.first.subscribe();
        loop {
            if let Some(fatal) = first.borrow_and_update().clone() {
                return fatal;
            }
            // The sender is in `self`, so the channel cannot close.
            if first.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_failure_is_kept_and_has_a_hint() {
        let fatal = Fatal::default();
        assert!(fatal.check().is_ok());
        fatal.fail("writing the log", io::Error::from(io::ErrorKind::StorageFull));
        let later = fatal.fail("reading the log", io::Error::other("something else"));
        assert_eq!(later.kind(), io::ErrorKind::StorageFull);
        let text = fatal.wait().await.to_string();
        assert!(text.contains("writing the log") && text.contains("free space"), "{text}");
    }
}
