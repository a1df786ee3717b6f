//! The errors of operations on domains and placements.

use std::io;
use std::path::PathBuf;

use uuid::Uuid;

use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::InvalidEntryPath;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;

use super::block::LunError;
use super::block::VolumeError;
use super::file::InvalidTemporaryName;

#[derive(Debug, thiserror::Error)]
pub enum DomainError {
    /// The storage failed, or holds an unexpected entry.
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Lun(#[from] LunError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    TemporaryName(#[from] InvalidTemporaryName),
    #[error(transparent)]
    Path(#[from] InvalidEntryPath),
    #[error("the path `{}` does not exist", .0.display())]
    PathMissing(PathBuf),
    #[error("the path `{}` is not a directory", .0.display())]
    NotADirectory(PathBuf),
    #[error("the storage worker cannot write to the path `{}`", path.display())]
    NotWritable {
        path: PathBuf,
        /// The error of the failed write.
        #[source]
        source: StorageError,
    },
    #[error("the worker's host has no {kind} named `{name}`")]
    UnknownAccount { kind: &'static str, name: String },
    /// The path cannot be stored on one line of `metadata`.
    #[error("the path `{}` contains characters that cannot be stored in a domain's metadata", .0.display())]
    PathUnprintable(PathBuf),
    #[error("the path `{}` is not at or beneath a mount point for storage", .0.display())]
    NotAMountPoint(PathBuf),
    /// An attach named only the path.
    #[error("the path `{}` is not a domain's directory, and it holds {count} domains instead of one", path.display())]
    NoSingleDomain { path: PathBuf, count: usize },
    /// A detached domain is at the path of a new one.
    #[error("the path `{}` holds the detached domain {domain}", path.display())]
    HoldsDetached { path: PathBuf, domain: String, is_own_pool: bool, is_local: bool },
    /// Another domain of our pool is there.
    #[error("the path `{}` already holds the domain {domain} of this pool", path.display())]
    PathInUse { path: PathBuf, domain: String },
    /// A domain of another sdm pool is there.
    #[error("the path `{}` holds the domain {domain} of another pool ({pool})", path.display())]
    OtherPool { path: PathBuf, domain: String, pool: Uuid },
    /// A domain that sdm did not make is there.
    #[error("the path `{}` holds the domain {domain}, which sdm did not create", path.display())]
    Foreign { path: PathBuf, domain: String },
    /// The domain belongs to another cluster, or to another epoch of this one.
    #[error("the domain {domain} belongs to cluster {cluster} in epoch {epoch}, not to this one")]
    OtherCluster {
        domain: Uuid,
        /// The cluster that the mark names.
        cluster: Uuid,
        epoch: u64,
    },
    /// Another cluster is adopting the domain, or crashed while doing so.
    #[error(
        "`{entry}` exists: {taker} is taking the domain over, or was interrupted while doing so; nothing was changed"
    )]
    BeingAdopted {
        entry: String,
        /// The adopting cluster, if its mark is readable.
        taker: String,
    },
    /// The path exists but does not hold the domain.
    #[error("domain {domain} is not at {}: its metadata was not found there", path.display())]
    DomainMissing {
        path: PathBuf,
        /// The id of the expected domain.
        domain: Uuid,
    },
    #[error("`{entry}` is not valid: {reason}")]
    Corrupt {
        entry: String,
        /// Why the file cannot be parsed.
        reason: String,
    },
    /// Nothing was changed.
    #[error("unexpected entry `{entry}` ({kind}); nothing was changed")]
    UnexpectedEntry { entry: String, kind: EntryKind },
    /// Garbage holds volumes that its row does not list. Nothing was deleted.
    #[error("`{entry}` holds files of volumes that sdm did not create ({volumes}); nothing was deleted")]
    UnknownVolumes {
        entry: String,
        /// The first few of those volumes.
        volumes: String,
    },
    /// A placement with another token has this name. Nothing was changed.
    #[error("the placement `{entry}` was created with the token `{found}`, not `{expected}`; nothing was changed")]
    EvidenceMismatch {
        entry: String,
        /// The token in the order.
        expected: String,
        /// The token in the directory's mark, or what is there instead.
        found: String,
    },
    /// The cluster's log has lost entries that the storage remembers. Nothing was changed.
    #[error("placement {placement} was {action} by transaction {transaction}, which the cluster has forgotten")]
    OldCopy { placement: Uuid, action: &'static str, transaction: String },
    /// A deleted file is still open on an NFS client.
    #[error("`{entry}` is still open on some host")]
    StillOpen {
        /// The `.nfs` entry.
        entry: String,
    },
    /// A detach released the domain.
    #[error("the domain {domain} was detached and belongs to no pool")]
    Released { domain: Uuid },
    /// The domain to attach belongs to a pool.
    #[error("the domain {domain} belongs to the pool {pool}")]
    Taken {
        domain: Uuid,
        /// The pool that the domain names.
        pool: String,
        /// Whether sdm's mark names the pool. If not, the pool is oVirt's.
        is_marked: bool,
    },
    #[error("the domain {domain} cannot be attached: {why}")]
    NotSupported { domain: Uuid, why: String },
    #[error("the domain {domain} is still in use: {who}")]
    LiveHosts { domain: Uuid, who: String },
    /// The domain's mark names another catalog than the one that was read before.
    #[error("the domain {domain} has been attached or detached since its catalog was read")]
    CatalogChanged { domain: Uuid },
    /// The catalog considers the domain empty, but `images/` has entries.
    #[error(
        "images/ contains entries that the catalog does not know ({count} in total), such as `{examples}`; \
             nothing was changed"
    )]
    UnknownNames {
        count: u64,
        /// The first few entries.
        examples: String,
    },
    #[error("the placement `{0}` does not exist")]
    PlacementMissing(String),
    #[error("the storage at {} was unmounted or replaced while it was written", .0.display())]
    StorageReplaced(PathBuf),
    #[error("the detach may have released the domain, and must be finished")]
    DetachUnfinished(#[source] StorageError),
}

impl DomainError {
    /// Makes a storage error a failure that is retried. A refusal would abort the detach of a domain that no worker opens any more.
    pub(crate) fn after_release(self) -> Self {
        if let Self::Storage(error) = self { Self::DetachUnfinished(error) } else { self }
    }

    pub(super) fn corrupt(entry: impl ToString, reason: impl ToString) -> Self {
        Self::Corrupt { entry: entry.to_string(), reason: reason.to_string() }
    }

    /// Wraps it for a call on a file, which can only return a storage error.
    pub(super) fn into_storage(self, operation: &'static str, entry: &str) -> StorageError {
        let kind = match self {
            Self::Storage(error) => return error,
            Self::Volume(VolumeError::NoExtents(_)) => StorageErrorKind::NoSpace,
            _ => StorageErrorKind::Other,
        };
        StorageError { operation, entry: entry.to_owned(), kind, source: io::Error::other(self) }
    }

    /// The error that `into_storage` wrapped, if any.
    pub fn wrapped_in(error: &StorageError) -> Option<&Self> {
        error.source.get_ref()?.downcast_ref()
    }

    /// The inverse of `into_storage`.
    pub fn unwrapped(StorageError { operation, entry, kind, source }: StorageError) -> Self {
        source.downcast().unwrap_or_else(|source| Self::Storage(StorageError { operation, entry, kind, source }))
    }

    /// Whether the storage could not be read, so that nothing may be concluded about its contents.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Storage(error) if error.is_unreadable())
    }

    pub fn is_storage(&self, kind: StorageErrorKind) -> bool {
        matches!(self, Self::Storage(error) if error.is(kind))
    }
}

/// Turns the error for a missing entry into `None`.
pub(super) trait Optional<T> {
    fn optional(self) -> Result<Option<T>, DomainError>;
}

impl<T, E: Into<DomainError>> Optional<T> for Result<T, E> {
    fn optional(self) -> Result<Option<T>, DomainError> {
        match self.map_err(Into::into) {
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => Ok(None),
            result => result.map(Some),
        }
    }
}
