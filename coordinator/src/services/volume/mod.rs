//! `VolumeService`: single layers of a disk.
//!
//! - `api`: the gRPC handlers.
//! - `check`: asks a worker whether a disk's files are intact and not in use.

pub(crate) mod api;
pub(crate) mod check;
