//! The orders that act on a whole block domain.
//!
//! - `create`, `extend`, `format`: make a domain of empty LUNs, add space to it, and make its LUNs empty again.
//! - `new_luns`, `emptiness`: the checks that keep a wrong path from destroying data.
//! - `identity`, `leases`, `probe`: the name and the owner; the lockspace and the domain lease; the storage probe.
//! - `reduce`: removes a LUN.
//! - `repair`: finds and repairs damage to the labels, the header and the volume group.

pub(super) mod create;
mod emptiness;
pub(super) mod extend;
pub(super) mod format;
pub(super) mod identity;
pub(super) mod leases;
pub(super) mod new_luns;
pub(super) mod probe;
pub(super) mod reduce;
pub(super) mod repair;
