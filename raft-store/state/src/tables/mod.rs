//! The row types of the replicated state, and the hashed `table` that stores them.
//!
//! - Storage: `catalog`, `extents`, `labels`, `attachments`, `runs`, `projections`, `domain_catalog`, `forgotten_domains`,
//!   `restore`.
//! - Operations: `txn`, `jobs`, `throttle`, `work`, `locks`, `leases`, `sessions`, `events`.
//! - Backups of disks: `replicas`, `retention`.
//! - Garbage collection: `garbage`, `gc_plans`, `audits`.
//! - Cluster: `members`, `workers`, `certificates`, `settings`, `setting_keys`, `state_hashes`.

pub mod attachments;
pub mod audits;
pub mod catalog;
pub mod certificates;
pub mod definitions;
pub mod domain_catalog;
pub mod events;
pub mod extents;
pub mod forgotten_domains;
pub mod garbage;
pub mod gc_plans;
pub mod jobs;
pub mod labels;
pub mod leases;
pub mod locks;
pub mod members;
pub mod projections;
pub mod replicas;
pub mod reservations;
pub mod restore;
pub mod retention;
pub mod runs;
pub mod sessions;
pub mod setting_keys;
pub mod settings;
pub mod state_hashes;
pub(crate) mod table;
pub mod throttle;
pub mod txn;
pub mod work;
pub mod workers;

pub(crate) fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
