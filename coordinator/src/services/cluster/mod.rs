//! `ClusterService`: status and membership.
//!
//! - `api`: the gRPC handlers. The findings about single objects come from `present::health`.
//! - `backup_checks`: health checks for scheduled backups.
//! - `block_checks`: health checks for the blocked space, slots and extent maps of block domains.
//! - `host_checks`: health checks for clocks and CAs that differ among hosts.
//! - `members`, `member_checks`: the list of members, and the health checks of the quorum and of each member.
//! - `replica_checks`, `sanlock_checks`: health checks for lockspaces, watchdogs and leases.
//! - `restore_checks`: what a restore has left for the operator.
//! - `space_checks`: health checks for low space and overcommit.
//! - `status_checks`: health checks for maintenance, draining, fencing and audits.
//! - `vm_checks`: health checks for the hosts of running VMs.
//! - `worker_checks`: health checks for hosts and their domains, for cloned and unreachable workers, and for calls from another cluster.

mod api;
mod backup_checks;
mod block_checks;
pub(crate) mod host_checks;
mod member_checks;
mod members;
mod replica_checks;
mod restore_checks;
mod sanlock_checks;
pub(crate) mod space_checks;
pub(crate) mod status_checks;
mod vm_checks;
mod worker_checks;

pub(crate) use api::*;
