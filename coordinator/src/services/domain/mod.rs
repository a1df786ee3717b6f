//! `DomainService`: storage domains.
//!
//! - `api`: the gRPC handlers; create, set, get and list.
//! - `block`: creating and extending block domains.
//! - `luns`: draining a domain or a LUN, and removing a LUN. `lun_checks`: notices a restored one.
//! - `acceptance`: accepts changed LUNs. `lun_survey`, `surveyed_disks`: what they hold, and what becomes of it.
//! - `lifecycle`: maintenance, rename, detach, attach, delete and forget.
//! - `sanlock`: turning SANLock on and off.
//! - `survey`: what an attach would do with the disks that oVirt created.
//! - `check`: compares the catalog with the files in a domain; `checksums` interprets the result for each volume.
//! - `records`: scans the owner records of a block domain, for a check, an audit or a reconcile.
//! - `probe`: tests the features of a domain's storage.

pub(crate) mod acceptance;
mod api;
mod block;
pub(crate) mod check;
mod checksums;
pub(crate) mod lifecycle;
pub(crate) mod lun_checks;
mod lun_survey;
pub(super) mod luns;
mod probe;
pub(crate) mod records;
pub(crate) mod sanlock;
mod survey;
mod surveyed_disks;

pub(crate) use acceptance::accept_luns;
pub(crate) use api::*;
pub(crate) use block::*;
pub(crate) use lifecycle::*;
pub(crate) use lun_survey::survey_luns;
pub(crate) use luns::drain_domain;
pub(crate) use luns::drain_lun;
pub(crate) use luns::reduce_domain;
pub(crate) use sanlock::enable_sanlock;
pub(crate) use survey::survey_domain;
