//! Read-only inspection of a stopped member. Opening the log writes to it, so the data directory is locked and copied,
//! and the copy is opened. Snapshots are only read, and are symlinked instead of copied.
//!
//! - `data_dir`: locking and copying.
//! - `inventory`, `tables`: summaries, log entries and rows.
//! - `verify`: checks everything in the directory.
//! - `replay`: rebuilds the state at a given index.

mod data_dir;
mod inventory;
mod replay;
mod tables;
mod verify;

pub use data_dir::StoppedDataDir;
pub use data_dir::StoppedError;
pub use inventory::Inventory;
pub use inventory::LogRange;
pub use inventory::SnapshotInventory;
pub use replay::ReplayError;
pub use replay::Replayed;
pub use tables::rows_of;
pub use tables::table_counts;
pub use verify::VerifyReport;
