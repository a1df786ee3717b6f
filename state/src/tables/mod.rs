//! The row types of the replicated state, and the hashed `table` that stores them.
//!
//! - Storage: `catalog`, `attachments`, `projections`, `domain_catalog`, `forgotten_domains`, `later_changes`, `shared_storage`.
//! - VMs: `runs`, `definitions`.
//! - Operations: `txn`, `tasks`, `jobs`, `throttle`, `work`, `locks`, `sessions`, `events`, and `reply`, which a session's row keeps.
//! - Backups of disks: `replicas`.
//! - `gc`: garbage collection. `cluster`: members, workers and settings.

pub mod attachments;
pub mod backups;
pub mod catalog;
pub mod cluster;
pub mod definitions;
pub mod domain_catalog;
pub mod events;
pub mod forgotten_domains;
pub mod gc;
pub mod jobs;
pub mod later_changes;
pub mod locks;
pub mod projections;
pub mod replicas;
pub(crate) mod reply;
pub mod runs;
pub mod sessions;
pub mod shared_storage;
pub(crate) mod table;
pub mod tasks;
pub mod throttle;
pub mod txn;
pub mod work;

pub(crate) fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
