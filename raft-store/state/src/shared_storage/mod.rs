//! Derives what hosts need to share a domain: the extents of LUNs, and fencing.
//!
//! - `block`: the maps and the free space of block domains.
//! - `block_guests`: what hosts map and extend for their guests.
//! - `records`: the comparison of a block domain's owner records with the state.
//! - `leases`: lockspaces, and the storage lease that work needs.
//! - `reservations`: the keys of SCSI reservations.

pub mod block;
pub mod block_guests;
pub mod leases;
pub mod records;
pub mod reservations;
