//! Snapshots store the whole state in one file, which is verified before use. They are built from an O(1) clone of the
//! state, so `apply` continues meanwhile.
//!
//! - `format`, `contents`: the file format, and loading a state from it.
//! - `file`, `directory`: one verified file, and the directory that keeps the newest two.
//! - `receiver`, `transfers`: incoming and outgoing transfers.
//! - `trigger`: when to take a snapshot.

mod contents;
mod directory;
mod file;
mod format;
mod receiver;
mod transfers;
mod trigger;

pub use directory::SnapshotDirectory;
pub use file::Snapshot;
pub use file::SnapshotFile;
pub use format::SnapshotError;
pub use receiver::SnapshotReceiver;
pub use trigger::SnapshotTrigger;

pub(crate) use contents::Contents;
pub(crate) use contents::read_contents;
pub(crate) use directory::Loaded;
pub(crate) use directory::NotPublished;
pub(crate) use format::Header as SnapshotHeader;
pub(crate) use format::SnapshotWriter;
pub(crate) use trigger::GROWTH_BYTES_MIN;
