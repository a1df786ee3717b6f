//! The elements of a volume stream between two processes.
//!
//! The receiver enforces the sequence: for each volume one `Open`, then `Data` and `Hole` at ascending offsets without
//! overlap (gaps are holes too), then one `End`.

use bytes::Bytes;
use serde::Deserialize;
use serde::Serialize;

use super::Checksums;
use super::FileHash;

/// Most bytes that one `Data` carries: large enough for O_DIRECT to run at full speed, small enough to hold a few
/// of them for each stream and to stay well below gRPC's 4 MiB messages.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The sender's state between two units. The receiver verifies it, so that a resumed sender can continue from the
/// receiver's hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub offset: u64,
    /// The digest of the bytes before `offset`.
    pub digest: FileHash,
    /// See [`super::ResumePoint::stamp`].
    pub stamp: u64,
}

/// One element of a stream of volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chunk {
    /// Starts a volume.
    Open {
        /// Index into the order's list of volumes.
        ordinal: u32,
        /// The volume's size, sent first so that the file's size is set before data is written. 0 in an import of
        /// unknown size.
        bytes: u64,
        /// Whether `End` has a digest. Otherwise it has a BLAKE3.
        digest_only: bool,
    },
    /// Bytes at an offset. Never empty, at most [`CHUNK_BYTES_MAX`].
    Data {
        /// The offset in the volume.
        offset: u64,
        bytes: Bytes,
    },
    /// A run of zeros that need no storage. Never empty.
    Hole {
        offset: u64,
        /// In bytes.
        length: u64,
    },
    /// A point at which the receiver may take a checkpoint.
    Mark(Mark),
    /// The volume is complete.
    End {
        /// As in `Open`, if that gave the size.
        bytes: u64,
        /// The checksums of those bytes, as the sender read them.
        hash: Checksums,
    },
}
