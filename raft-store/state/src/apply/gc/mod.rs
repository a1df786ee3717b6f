//! Applies garbage collection.
//!
//! - `admin`: operator requests such as holds, plans and retention.
//! - `collect`: assigns deletions.
//! - `orphans`: turns audit findings into garbage.
//! - `trash`: restores and purges deleted disks.

pub(crate) mod admin;
pub(crate) mod collect;
pub(crate) mod orphans;
pub(crate) mod trash;
