//! The storage interface of a member: the log database, the snapshots directory and the data directory itself. Log
//! writes are async so that a simulated sync can take simulated time. All other I/O blocks, and runs through
//! [`MemberDisk::blocking`].
//!
//! - `member_disk`: the handle on all three parts.
//! - `log_database`, `batch`, `files`: the traits and their types.
//! - `real`, `real_files`, `segments`, `durable`: the implementation on a file system.

mod batch;
mod durable;
mod files;
mod log_database;
mod member_disk;
mod real;
mod real_files;
mod segments;

pub use batch::Batch;
pub use batch::Change;
pub use durable::sync_data;
pub use files::FileReader;
pub use files::FileWriter;
pub use files::Files;
pub use files::FixedFile;
pub use files::read_exact_at;
pub use log_database::LogDatabase;
pub use log_database::Visit;
pub use member_disk::Closed;
pub use member_disk::MemberDisk;
pub use member_disk::on_background_thread;
pub use real::OpenDataDirError;

// File names in the data directory.
pub(crate) const IDENTITY_FILE: &str = "identity.json";
pub(crate) const WITNESS_FILE: &str = "witness";
