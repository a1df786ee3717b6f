//! Sessions and locks.
//!
//! - `sessions`: session lifecycle, acquire and release.
//! - `catalog_locks`: session locks on disks and domains.
//! - `grant_waiters`: grants released locks to waiters.
//! - `admin`: release and break by an operator.

pub(crate) mod admin;
pub(crate) mod catalog_locks;
pub(crate) mod grant_waiters;
pub(crate) mod sessions;
