//! The decisions about LUNs and fencing that depend on what a transaction plans.
//!
//! - `block_guests`: what hosts map and extend for their guests.
//! - `leases`: the storage lease that work needs.

pub mod block_guests;
pub mod leases;
