//! The records of disks as a LUN stores them.
//!
//! - `owner_record`: the allocation and position of an extent.
//! - `slot`: a volume's `.meta` and record.
//! - `mark`: the volumes of a placement.
//! - `stamp`: whether a placement was left or changed.

pub(super) mod mark;
pub(super) mod owner_record;
pub(super) mod slot;
pub(super) mod stamp;
