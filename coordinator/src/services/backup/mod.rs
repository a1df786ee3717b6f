//! `BackupService`: backups, and the reconciliation of a restored cluster with its storage.
//!
//! - `api`: the gRPC handlers.
//! - `reconcile`: the steps of a reconciliation.
//! - `accepted_luns`: runs those steps for the task of `domain accept`.
//! - `later_domain`: adds a domain that is newer than the backup.
//! - `inventory`: compares a domain's listing with the catalog.
//! - `later_changes`: compares a placement's metadata and stamps with the catalog.
//! - `recovery`: adopts disks that are newer than the backup.
//! - `recovery_chain`: builds catalog rows from a placement on the storage.
//! - `steps`: proposes the log entries.

mod accepted_luns;
mod api;
pub(crate) mod inventory;
mod later_changes;
mod later_domain;
pub(crate) mod reconcile;
pub(crate) mod recovery;
pub(crate) mod recovery_chain;
mod steps;

pub(crate) use accepted_luns::read_accepted_luns;
pub(crate) use api::*;
