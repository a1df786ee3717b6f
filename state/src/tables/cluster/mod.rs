//! The rows of the cluster itself.
//!
//! - `members`, `workers`, `certificates`: its processes and their identities.
//! - `settings`, `setting_keys`: its limits and policies, and their names.
//! - `state_hashes`: the comparison of the state among the members.
//! - `restore`: its recovery from a backup.

pub mod certificates;
pub mod members;
pub mod restore;
pub mod setting_keys;
pub mod settings;
pub mod state_hashes;
pub mod workers;
