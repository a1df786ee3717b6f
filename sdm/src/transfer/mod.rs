//! The local side of imports, exports and backups. The streams themselves are in `sdm_client::transfer`.
//!
//! - `import` opens, decompresses and converts the source of an import.
//! - `target_file` and `backup_file` write a temporary file and rename it; `part_files` tracks those files.
//! - `image_locks` checks whether QEMU is using a file.
//! - `progress` shows the progress of a transfer.

mod backup_file;
mod image_locks;
pub mod import;
mod part_files;
mod progress;
mod target_file;

pub use backup_file::BackupFile;
pub use part_files::PartFiles;
pub use progress::show_transfer;
pub use target_file::TargetPath;
pub use target_file::is_being_written;
