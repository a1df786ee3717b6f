//! The history archive: finished transactions and events in sled (docs/adr/0025). It is derived data, so an error here
//! never stops the member.
//!
//! ```text
//! DATA_DIR/archive/CLUSTER_ID/transactions-000001/   a sled database of blocks, and its file `index`
//! DATA_DIR/archive/CLUSTER_ID/transactions.expired   the last log index whose records were deleted on purpose
//! DATA_DIR/archive/CLUSTER_ID/events-000002/         the same for events
//! ```
//!
//! - `spans`: sets of log indexes.
//! - `query`: records, filters, and the merge of results.
//! - `block`: the stored form of records.
//! - `process`: the child process that runs sled.
//! - `database`: one database and its index file.
//! - `store`, `maintenance`: [`Archive`]; its reads and writes, and its verification and limits.

mod block;
mod database;
mod maintenance;
mod process;
mod query;
mod spans;
mod store;

pub use maintenance::Condition;
pub use process::PROCESS_ARGUMENT;
pub use process::process_main;
pub use query::Facts;
pub use query::Query;
pub use query::Record;
pub use query::Selection;
pub use query::Series;
pub use query::matches;
pub use spans::Span;
pub use spans::Spans;
pub use store::Archive;
pub use store::ArchiveSettings;
pub use store::Run;

/// The archive's directory within a data directory.
pub const DIRECTORY: &str = "archive";
