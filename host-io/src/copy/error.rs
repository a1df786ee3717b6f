//! The errors of the copy engine.

use crate::driver::StorageError;
use crate::driver::StorageErrorKind;
use crate::order::FileHash;
use crate::order::Mismatch;

/// Why a copy did not complete. The target is then unusable beyond its last checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("the source cannot be read")]
    Source(#[source] StorageError),
    #[error("the target cannot be written")]
    Target(#[source] StorageError),
    #[error("the target has no space left{}", remainder_text(*missing_bytes))]
    NoSpace {
        /// Bytes of data still to be written. For a stream, the rest of the volume, or 0 if that is unknown.
        missing_bytes: u64,
        #[source]
        source: StorageError,
    },
    #[error("the source `{entry}` ended at byte {at}: it was truncated during the copy")]
    SourceCut { entry: String, at: u64 },
    #[error("the bytes read have the hash {found}, but {expected} was recorded")]
    HashMismatch {
        /// The recorded hash.
        expected: FileHash,
        found: FileHash,
    },
    #[error("the stream of pieces is not valid: {0}")]
    Stream(String),
    #[error("the image is empty")]
    Empty,
    #[error("a volume of {bytes} bytes is larger than the limit of {limit} bytes")]
    TooLarge { bytes: u64, limit: u64 },
    #[error("the stream announces {found} bytes, but the transaction expects {expected} bytes")]
    OtherSize { expected: u64, found: u64 },
    /// The `HeadGate` rejected the stream's first bytes.
    #[error("the first bytes of the stream were refused")]
    HeadRefused,
    /// The incoming stream closed before its end.
    #[error("the sender disconnected after {at} of {bytes} bytes")]
    SenderGone {
        /// The offset at which the stream ended.
        at: u64,
        bytes: u64,
    },
    #[error("the receiver disconnected before the volume was complete")]
    ReceiverGone,
    #[error("the NFS server stopped copying, or the source was truncated")]
    ServerRefused,
    #[error("the checkpoint does not fit this copy")]
    OtherCheckpoint,
    /// A thread of the engine died; a bug.
    #[error("a copy thread exited unexpectedly")]
    ThreadLost,
    #[error("the copy was stopped")]
    Cancelled,
}

fn remainder_text(bytes: u64) -> String {
    if bytes == 0 { String::new() } else { format!(": {bytes} bytes remained to be written") }
}

impl From<Mismatch> for CopyError {
    fn from(Mismatch { expected, found }: Mismatch) -> Self {
        Self::HashMismatch { expected, found }
    }
}

impl CopyError {
    /// Classifies a failed write. A full file system becomes `NoSpace`.
    pub fn target(source: StorageError, missing_bytes: u64) -> Self {
        match source.kind {
            StorageErrorKind::NoSpace | StorageErrorKind::Quota => Self::NoSpace { missing_bytes, source },
            _ => Self::Target(source),
        }
    }
}
