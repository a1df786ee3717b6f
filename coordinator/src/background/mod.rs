//! Background tasks of a member.
//!
//! - `archiver`: fills and repairs the history archive.
//! - `backups`: writes and rotates this member's scheduled backups.
//! - `certificates`: follows revocations, records certificates and renews this member's own.
//! - `collector`: proposes the deletion of garbage that is due.
//! - `data_dir_space`: warns before this member's file system is full.
//! - `domain_totals`: sums up the space of each domain's disks.
//! - `leaf_sizes`: has the leaves that guests write measured, on the leader.
//! - `merges`: begins the merges of deleted snapshots that clones no longer use, on the leader.
//! - `tasks`: advances tasks and starts scheduled syncs, on the leader.
//! - `timekeeper`: advances the cluster clock and expires sessions, on the leader.
//! - `version_report`: reports this member's version and raises the feature level.
//! - `worker_ports`: checks that this member can connect to each live worker.

pub(crate) mod archiver;
pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod collector;
pub(crate) mod data_dir_space;
pub(crate) mod domain_totals;
pub(crate) mod leaf_sizes;
pub(crate) mod merges;
pub(crate) mod tasks;
pub(crate) mod timekeeper;
pub(crate) mod version_report;
pub(crate) mod worker_ports;
