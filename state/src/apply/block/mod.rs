//! Applies the changes of block domains.
//!
//! - `allocator`: takes and returns extents and slots.
//! - `discard`: returns free extents to a thin array, and records that an array is full.
//! - `grants`: records the extents that each attempt's hosts may use, until they release them or are fenced.
//! - `guests`, `reserves`: the grants of attached disks; the extents with which hosts extend thin volumes.
//! - `keys`: offers and revokes the keys of SCSI reservations.
//! - `lifecycle`: creates and extends a domain, and removes its rows.
//! - `luns`, `acceptance`: draining and missing LUNs; LUNs that have changed outside sdm.
//! - `former_maps`: holds the extents that lose their owner in an acceptance, and gives them back.
//! - `trust`: the repair that takes the catalog to be right.
//! - `restore`: makes maps of the owner records, after a restore and for orphans.

pub(in crate::apply) mod acceptance;
mod allocator;
pub(in crate::apply) mod discard;
mod former_maps;
pub(in crate::apply) mod grants;
pub(in crate::apply) mod guests;
pub(in crate::apply) mod keys;
pub(in crate::apply) mod lifecycle;
pub(in crate::apply) mod luns;
pub(in crate::apply) mod reserves;
pub(in crate::apply) mod restore;
pub(in crate::apply) mod trust;
