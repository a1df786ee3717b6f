//! Backups: one file with the state after one log entry, from which a new cluster can be created.
//!
//! ```text
//! file    := MAGIC · length u32 · crc32c(header) u32 · header · snapshot · trailer
//! header  := JSON: format, cluster, pool, epoch, index, state hash, creator and time
//! snapshot := an ordinary snapshot file
//! trailer := END · length of the snapshot u64 · BLAKE3 of all bytes before this hash
//! ```
//!
//! - `header`, `write`: the header, and writing a backup.
//! - `check`: verifies a whole file before any of it is used.
//! - `restore`: creates the first member of the new cluster.
//! - `survivor`: the state of a member that has no quorum.
//! - `directory`: a member's scheduled backups and their rotation.

mod check;
mod directory;
mod header;
mod restore;
mod survivor;
mod write;

pub use check::Backup;
pub use check::BackupError;
pub use check::check_backup;
pub use directory::BackupDirectory;
pub use directory::DEFAULT_DIRECTORY;
pub use directory::StoredBackup;
pub use header::BackupHeader;
pub use restore::RestoreError;
pub use restore::RestorePlan;
pub use restore::RestoredDataDir;
pub use restore::restore_backup;
pub use restore::restore_on;
pub use survivor::Survivor;
pub use survivor::Unconfirmed;
pub use write::BackupFacts;
pub use write::WrittenBackup;
pub use write::write_backup;

const MAGIC: &[u8; 8] = b"sdmback\x01";
const END: &[u8; 8] = b"sdmbend\x01";

/// Format that this build writes, and the highest it reads.
const FORMAT: u32 = 1;

/// Magic, length of the snapshot and hash.
const TRAILER_BYTES: u64 = 8 + 8 + 32;

/// Longer headers are rejected.
const HEADER_BYTES_MAX: usize = 64 << 10;
