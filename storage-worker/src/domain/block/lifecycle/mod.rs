//! The orders that act on a whole block domain.
//!
//! - `create`: makes a domain of empty LUNs.
//! - `new_luns`, `emptiness`: the checks that keep a wrong path from destroying data.
//! - `leases`: the lockspace and the domain lease.

pub(super) mod create;
mod emptiness;
mod leases;
mod new_luns;
