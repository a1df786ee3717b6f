//! `VolumeService`: single layers of a disk.
//!
//! - `api`: the gRPC handlers.
//! - `check`: asks a worker whether a disk's files are intact and not in use.

mod api;
pub(crate) mod check;

pub(crate) use api::*;
