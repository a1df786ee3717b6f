//! Applies changes to disks and volumes.
//!
//! - `acceptance`: records a volume's measured hash and size.
//! - `attachments`: attaches and detaches disks.
//! - `chains`: commits placements that were built layer by layer.
//! - `commits`: deletes a stopped disk's snapshot by writing the layer above into it.
//! - `digests`: adds digests to volumes that had only a BLAKE3.
//! - `measurements`: records the sizes of leaves that guests write.
//! - `merge_in_place`: deletes a snapshot without a new file.
//! - `merge_sizes`: reads the size of a volume before a fenced merge is aborted.
//! - `pending_merges`: removes the name of a snapshot at once, and merges its volume later.
//! - `projections`: metadata changes and their `.meta` updates.
//! - `relocation`: commits a move that keeps shared volumes shared.
//! - `resize`: grows a disk in place.

pub(crate) mod acceptance;
pub(crate) mod attachments;
pub(crate) mod chains;
pub(crate) mod commits;
pub(crate) mod digests;
pub(crate) mod measurements;
pub(crate) mod merge_in_place;
pub(crate) mod merge_sizes;
pub(crate) mod pending_merges;
pub(crate) mod projections;
pub(crate) mod relocation;
pub(crate) mod resize;
