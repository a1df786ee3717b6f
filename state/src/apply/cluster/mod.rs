//! Commands that affect the whole cluster.
//!
//! - `members`: bootstrap, membership and the feature level.
//! - `certificates`: certificates and join tokens.
//! - `restore`, `adoption`: restore from a backup and reconciliation.
//! - `later_changes`: what an earlier cluster has done after the backup.
//! - `settings`: changes of cluster settings.
//! - `state_hashes`: hashes that detect diverged members.
//! - `level7`: compatibility with feature level 7.

pub(crate) mod adoption;
pub(crate) mod certificates;
pub(in crate::apply) mod later_changes;
pub(crate) mod level7;
pub(crate) mod members;
pub(crate) mod restore;
pub(crate) mod settings;
pub(crate) mod state_hashes;
