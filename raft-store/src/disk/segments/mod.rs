//! The log database, stored in append-only segment files.
//!
//! ```text
//! DATA_DIR/log/segment-0000000007    the oldest segment that is needed
//! DATA_DIR/log/segment-0000000008    the newest: every commit appends one record and syncs
//! ```
//!
//! A commit appends one checksummed record. Records are numbered without gaps across segments, and overwrite zeros that
//! were allocated in advance. When a segment is full, a new one is created under a temporary name with the few live
//! pairs of the oldest segments (`carried`), synced and renamed. Its header names the oldest segment that is still
//! needed, and earlier ones are removed.
//!
//! No record is started before the previous one is durable, so a crash can tear only the last record of the newest
//! segment. Any other invalid record is corruption and is refused. The log's witness decides whether an invalid last
//! record had been acknowledged.
//!
//! - `database`: the writer and the readers.
//! - `segment`, `record`: one file, and its format.
//! - `index`: the in-memory location of each pair, rebuilt at startup.

mod database;
mod index;
mod record;
mod segment;

pub(super) use database::SegmentDatabase;
