//! `DomainService`: storage domains.
//!
//! - `api`: the gRPC handlers; create, set, get and list.
//! - `block`: creating and extending block domains.
//! - `lifecycle`: maintenance, rename, detach, attach, delete and forget.
//! - `sanlock`: turning SANLock on and off.
//! - `survey`: what an attach would do with the disks that oVirt created.
//! - `check`: compares the catalog with the files in a domain; `checksums` interprets the result for each volume.
//! - `records`: scans the owner records of a block domain, for a check, an audit or a reconcile.
//! - `probe`: tests the features of a domain's storage.

mod api;
mod block;
pub(crate) mod check;
mod checksums;
pub(crate) mod lifecycle;
mod probe;
pub(crate) mod records;
pub(crate) mod sanlock;
mod survey;

pub(crate) use api::*;
pub(crate) use block::*;
pub(crate) use lifecycle::*;
pub(crate) use sanlock::enable_sanlock;
pub(crate) use survey::survey_domain;
