//! Applies garbage collection.
//!
//! - `admin`: operator requests such as holds, plans and retention.
//! - `audits`: records the results of audits.
//! - `collect`: assigns deletions.
//! - `orphans`: turns audit findings into garbage.
//! - `trash`: restores and purges deleted disks.
//! - `unconfirmed`: holds garbage in a backup that was made without a quorum.

pub(crate) mod admin;
pub(crate) mod audits;
pub(crate) mod collect;
pub(crate) mod orphans;
pub(crate) mod trash;
mod unconfirmed;
