//! Derives what hosts need to share a domain: the extents of LUNs, and fencing.
//!
//! - `block`: the maps and the free space of block domains.
//! - `luns`: what uses a draining or missing LUN, and the evidence of a restored one.
//! - `records`: the comparison of a block domain's owner records with the state.
//! - `lockspaces`, `forecasts`: sanlock's lockspaces, and when it fences a lost worker.
//! - `reservations`: the keys of SCSI reservations.
//! - `copies`: the copies of a shared volume during a drain.
//! - `confirmation`, `renaming`: the volumes on accepted LUNs that must be verified, or that need new ids.

pub mod block;
pub mod confirmation;
pub(crate) mod copies;
pub mod forecasts;
pub mod lockspaces;
pub mod luns;
pub mod records;
pub mod renaming;
pub mod reservations;
