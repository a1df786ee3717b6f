//! The local side of imports, exports and backups. The streams themselves are in `sdm_client::transfer`.
//!
//! - `import` opens, decompresses and converts the source of an import.
//! - `target_file` and `backup_file` write a temporary file and rename it; `part_files` tracks those files.
//! - `export_target` chooses `target_file`, `target_device` or `target_stdout`, and applies `compressor`.
//! - `ova_writer` packs the files of a VM.
//! - `direct_writer` writes files and devices past the page cache.
//! - `image_locks` checks whether QEMU is using a file.
//! - `progress` shows the progress of a transfer.
//! - `nbd_server` speaks the NBD protocol for `sdm disk nbd`.

mod backup_file;
mod compressor;
mod direct_writer;
mod export_target;
mod image_locks;
pub mod import;
mod nbd_server;
mod ova_writer;
mod part_files;
mod progress;
mod target_device;
mod target_file;
mod target_stdout;

pub use backup_file::BackupFile;
pub use compressor::Compression;
pub use export_target::ExportTarget;
pub use export_target::is_block_device;
pub use export_target::is_stdout;
pub use nbd_server::NbdDisk;
pub use ova_writer::StagedFile;
pub use ova_writer::write_ova;
pub use part_files::PartFiles;
pub use progress::show_transfer;
pub use target_file::TargetPath;
pub use target_file::is_being_written;
