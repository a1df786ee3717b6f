//! The errors of flattening and merging.

use sdm_host_io::copy::CopyError;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::FileHash;
use sdm_host_io::volume::qcow2::Qcow2Error;

/// Why a flatten or merge failed. A flatten's target is then unusable.
#[derive(Debug, thiserror::Error)]
pub enum FlattenError {
    /// A layer is invalid.
    #[error("the layer `{entry}` cannot be used")]
    Layer {
        entry: String,
        #[source]
        source: Qcow2Error,
    },
    #[error("volume `{entry}` has the hash {found}, but {expected} was recorded")]
    Changed { entry: String, expected: FileHash, found: FileHash },
    /// Reading, writing or hashing failed, or the order was cancelled.
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("the operation needs up to {needed} bytes, but only {free} are free")]
    NoRoom { needed: u64, free: u64 },
    /// See [`super::Baseline::anchor_layers`].
    #[error("the replica differs from its source at byte {offset}, which has not changed since the last sync")]
    Diverged { offset: u64 },
    /// The layers do not fit together, or not to the target.
    #[error("{0}")]
    Order(String),
}

impl FlattenError {
    pub(crate) fn of_layer(entry: &str, source: Qcow2Error) -> Self {
        match source {
            Qcow2Error::Cancelled => Self::Copy(CopyError::Cancelled),
            Qcow2Error::Storage(error) => Self::Copy(CopyError::Source(error)),
            source => Self::Layer { entry: entry.to_owned(), source },
        }
    }

    /// A failed write. If the storage is full, the error has no amount, because the rest of the tables is unread.
    pub(crate) fn target(source: StorageError) -> Self {
        Self::Copy(CopyError::target(source, 0))
    }
}
