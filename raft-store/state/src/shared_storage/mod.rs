//! Derives what hosts need to share a domain: the extents of LUNs, and fencing.
//!
//! - `block`: the maps and the free space of block domains.
//! - `records`: the comparison of a block domain's owner records with the state.
//! - `lockspaces`, `forecasts`: sanlock's lockspaces, and when it fences a lost worker.
//! - `reservations`: the keys of SCSI reservations.

pub mod block;
pub mod forecasts;
pub mod lockspaces;
pub mod records;
pub mod reservations;
