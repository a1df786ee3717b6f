//! Runs one order inside an I/O process.
//!
//! - `run`: dispatches on the order type; creates empty disks and sends placements.
//! - `domains`, `volumes`: open a domain of any kind, and the volumes in it.
//! - `build`, `local_copy`, `chain`: build a placement from a stream, from a local placement, or layer by layer.
//! - `chain_sources`, `new_volume`: the volumes that a chain is built from, and its empty ones.
//! - `appended`: a layer that has the changes of another disk, from its chain or from an increment.
//! - `linked_copy`: a layer that links another disk's copy of a shared volume.
//! - `read_back`: verifies the copies that are to replace their source.
//! - `journal`: reports checkpoints, and resumes from those of an earlier attempt.
//! - `resize`, `merge`, `commit`, `repair`: change published volumes in place.
//! - `live`: changes the disks of a running VM.
//! - `properties`: dirty bitmaps and preallocation of new volumes.
//! - `verify`: checks volumes against their recorded hashes.
//! - `free_space`: stops a copy before its domain is full.
//! - `classify_error`: maps errors to refusals and failures.

mod appended;
mod build;
mod chain;
mod chain_sources;
mod classify_error;
mod commit;
mod domains;
mod free_space;
mod init_leases;
mod journal;
mod linked_copy;
mod live;
mod local_copy;
mod merge;
mod new_volume;
mod properties;
mod read_back;
mod repair;
mod resize;
mod run;
mod verify;
mod volumes;

pub use run::run;
pub use run::run_on;
