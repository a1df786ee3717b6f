//! Changes replicas.
//!
//! - `requests`: commits what users and the schedule ask for.
//! - `backups`: commits the requests about the policy for all VMs.
//! - `request_txns`: gives the transaction of a request the outcome of its task.
//! - `tasks`: begins the transactions of a task, and records their outcomes.
//! - `points`: records a new point, and retires the chains that it replaces.
//! - `merges`: records the merges of expired points.
//! - `sources`: follows the disks that a replica copies.
//! - `lost_sources`: continues a sync without a source that has lost its files.
//! - `renewals`: keeps the leaves that a sync has committed into their anchors.
//! - `checks`: records the verifications of files, and the damage that readers meet.
//! - `readers`: keeps merges and syncs from failing a reader.
//! - `replaced`: keeps replaced files for mirrors, and damaged ones for the operator.
//! - `level9`: the expiry of points below level 10.

mod backups;
mod checks;
mod level9;
mod lost_sources;
mod merges;
mod points;
mod readers;
mod renewals;
mod replaced;
pub(in crate::apply) mod request_txns;
mod requests;
mod sources;
mod tasks;

pub(in crate::apply) use backups::commit_change as commit_backup_change;
pub(in crate::apply) use backups::vm_removed;
pub(in crate::apply) use checks::record_checks;
pub(in crate::apply) use checks::record_loss;
pub(in crate::apply) use readers::has_outdated_order;
pub(in crate::apply) use readers::yield_to_reader;
pub(in crate::apply) use renewals::leaf_replaced;
pub(in crate::apply) use replaced::disk_moved;
pub(in crate::apply) use replaced::placement_replaced;
pub(in crate::apply) use replaced::release as release_replaced;
pub(in crate::apply) use requests::commit_change;
pub(in crate::apply) use sources::disk_removed;
pub(in crate::apply) use sources::disks_replaced;
pub(in crate::apply) use sources::require_comparison;
pub(in crate::apply) use sources::require_comparison_of_users;
pub(in crate::apply) use sources::vm_defined;
pub(in crate::apply) use tasks::advance;
pub(in crate::apply) use tasks::end_syncs_of_replaced_disks;
pub(in crate::apply) use tasks::step_ended;
