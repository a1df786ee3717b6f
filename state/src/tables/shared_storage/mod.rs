//! The rows that let several hosts share a domain.
//!
//! - `extents`: the space of block domains.
//! - `leases`, `reservations`: fencing by SANLock and by SCSI reservations.

pub mod extents;
pub mod leases;
pub mod reservations;
