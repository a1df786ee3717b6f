//! Plans the requests about VMs.
//!
//! - `admission`: whether a run may begin.
//! - `changes`: stops, resumes and hot-plugging.
//! - `definitions`: the definitions of VMs, and the snapshots of stopped ones.
//! - `live`: transactions on running VMs.
//! - `live_merge`: how QEMU merges a snapshot that is deleted under a running VM.

pub mod admission;
pub(super) mod changes;
pub(crate) mod definitions;
pub mod live;
pub(crate) mod live_merge;
