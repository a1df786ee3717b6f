//! Applies garbage collection.
//!
//! - `admin`: operator requests such as holds, plans and retention.
//! - `audits`: records the results of audits.
//! - `collect`: assigns deletions.
//! - `orphans`: turns audit findings into garbage.
//! - `proofs`: voids and renews the proofs of garbage.
//! - `trash`: restores and purges deleted disks.
//! - `unconfirmed`: holds garbage in a backup that was made without a quorum.

pub(crate) mod admin;
pub(crate) mod audits;
pub(crate) mod collect;
pub(crate) mod orphans;
pub(in crate::apply) mod proofs;
pub(crate) mod trash;
mod unconfirmed;
