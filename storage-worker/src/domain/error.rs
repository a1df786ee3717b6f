//! The errors of operations on domains and placements.

use std::path::PathBuf;

use uuid::Uuid;

use crate::driver::EntryKind;
use crate::driver::InvalidEntryPath;
use crate::driver::StorageError;
use crate::driver::StorageErrorKind;

use super::InvalidDotName;

/// Why an operation on a domain or a placement did not happen.
#[derive(Debug, thiserror::Error)]
pub enum DomainError {
    /// The storage failed, or holds something that must not be there.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A dot name in the order is none.
    #[error(transparent)]
    DotName(#[from] InvalidDotName),
    /// A name in the order is none.
    #[error(transparent)]
    Path(#[from] InvalidEntryPath),
    /// The path does not exist.
    #[error("the path `{}` does not exist", .0.display())]
    PathMissing(PathBuf),
    /// The path is no directory.
    #[error("the path `{}` is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// The path cannot be written.
    #[error("the storage worker cannot write to the path `{}`", path.display())]
    NotWritable {
        path: PathBuf,
        /// What the system answered.
        #[source]
        source: StorageError,
    },
    /// The path cannot stand in one line of `metadata`.
    #[error("the path `{}` contains characters that cannot be stored in a domain's metadata", .0.display())]
    PathUnprintable(PathBuf),
    /// The path is no mount point.
    #[error("the path `{}` is not a mount point", .0.display())]
    NotAMountPoint(PathBuf),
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
        /// The cluster that it says it belongs to.
        cluster: Uuid,
        /// The epoch that it says.
        epoch: u64,
    },
    /// Another cluster is taking the domain, or ended while it did.
    #[error(
        "`{entry}` exists: {taker} is taking the domain over, or was interrupted while doing so; nothing was changed"
    )]
    BeingAdopted {
        entry: String,
        /// Who, as far as that can be read.
        taker: String,
    },
    /// The path is there, the domain is not.
    #[error("domain {domain} is not at {}: its metadata was not found there", path.display())]
    DomainMissing {
        path: PathBuf,
        /// The domain looked for.
        domain: Uuid,
    },
    /// A small file of ours cannot be understood.
    #[error("`{entry}` is not valid: {reason}")]
    Corrupt {
        entry: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A name that must not be there. Nothing was touched.
    #[error("unexpected entry `{entry}` ({kind}); nothing was changed")]
    UnexpectedEntry { entry: String, kind: EntryKind },
    /// Garbage holds volumes that its row does not list. Nothing was deleted.
    #[error("`{entry}` holds files of volumes that sdm did not create ({volumes}); nothing was deleted")]
    UnknownVolumes {
        entry: String,
        /// The first few of those volumes.
        volumes: String,
    },
    /// A placement that another process made is under the name. Nothing was touched.
    #[error("the placement `{entry}` was created with the token `{found}`, not `{expected}`; nothing was changed")]
    EvidenceMismatch {
        entry: String,
        /// The token in the order.
        expected: String,
        /// The token in the directory's mark, or what is there instead.
        found: String,
    },
    /// A deleted file is still open on an NFS client.
    #[error("`{entry}` is still open on some host")]
    StillOpen {
        /// The `.nfs` entry.
        entry: String,
    },
    /// The domain was given up by a detach.
    #[error("the domain {domain} was detached and belongs to no pool")]
    Released { domain: Uuid },
    /// The domain is another process's, and is to be taken.
    #[error("the domain {domain} belongs to the pool {pool}")]
    Taken {
        domain: Uuid,
        /// Its pool, as it says.
        pool: String,
    },
    /// The domain's mark names another catalog than the one that was read before.
    #[error("the domain {domain} has been attached or detached since its catalog was read")]
    CatalogChanged { domain: Uuid },
    /// Names are in the domain of which the cluster knows nothing: to it the domain is empty.
    #[error(
        "images/ contains entries that the catalog does not know ({count} in total), such as `{examples}`; \
             nothing was changed"
    )]
    UnknownNames {
        count: u64,
        /// The first few of them.
        examples: String,
    },
    /// The placement is not there.
    #[error("the placement `{0}` does not exist")]
    PlacementMissing(String),
}

impl DomainError {
    /// Is it the storage's answer of this kind?
    pub fn is_storage(&self, kind: StorageErrorKind) -> bool {
        matches!(self, Self::Storage(error) if error.is(kind))
    }
}
