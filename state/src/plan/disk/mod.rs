//! Plans the requests about disks.
//!
//! - `changes`, `snapshots`, `clones`, `attachments`: plans by kind of request.
//! - `commits`: where a stopped disk's snapshot can be deleted by a commit.
//! - `merge_in_place`: the space and the volumes of the stages of a merge in place.
//! - `relocation`: a move that keeps shared volumes shared.
//! - `sharing`: checks for shared volumes.
//! - `snapshot_ids`: the volume of the snapshot that a request names.
//! - `flatten`: the layers of a flattened chain.
//! - `volumes`: the existing volume that a stage hashes, repairs or writes in place.

pub(super) mod attachments;
pub(super) mod changes;
pub(super) mod clones;
pub(crate) mod commits;
pub(crate) mod flatten;
pub(crate) mod merge_in_place;
pub(crate) mod relocation;
pub(super) mod sharing;
pub(crate) mod snapshot_ids;
pub(crate) mod snapshots;
pub(crate) mod volumes;
