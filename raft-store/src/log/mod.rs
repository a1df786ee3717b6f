//! The Raft log. Votes and entries go through one queue to one writer, which makes one batch durable at a time.
//!
//! ```text
//!  RaftCore ─ append/save_vote/truncate/purge ─> LogStore ─┬─> Tail      readable at once
//!                                                          └─> queue ─> Writer ─> LogDatabase
//!  replication, apply ─ LogReader ─> Tail, older entries from LogDatabase     │
//!                                    callbacks, in order, once durable <──────┘
//! ```
//!
//! Safety rules:
//! - Votes and entries reach the disk in the order in which they were queued.
//! - A callback runs only after the sync that covers its write and all earlier ones.
//! - An append that would leave a gap is refused.
//! - Every record has a checksum over its key and value, and every entry names its predecessor's leader.
//! - Every batch also writes the log's metadata, and the witness file keeps a copy, so that recovery can distinguish a
//!   torn tail from lost entries.
//! - The first disk error stops the log permanently.
//!
//! Modules:
//! - `store`, `reader`: openraft's interfaces. `tail`: the newest entries, in memory.
//! - `queue`, `writer`: the write path.
//! - `sync_times`: how long the disk takes.
//! - `keys`, `record`, `metadata`: the stored bytes.
//! - `recovery`, `witness`: verification at startup.
//! - `fresh`: the empty log of a seeded directory.

mod fresh;
mod keys;
mod metadata;
mod queue;
mod reader;
mod record;
mod recovery;
mod store;
mod sync_times;
mod tail;
mod witness;
mod writer;

pub use reader::LogReader;
pub use record::ENTRY_BYTES_MAX;
pub use record::RecordError;
pub use recovery::RecoveryError;
pub use store::FirstEntry;
pub use store::LogStore;
pub use sync_times::SyncTimes;

pub(crate) use fresh::empty_log_after;
pub(crate) use recovery::Recovered;
pub(crate) use recovery::recover;
pub(crate) use witness::Witness;
