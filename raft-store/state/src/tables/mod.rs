//! The tables modules.

pub mod attachments;
pub mod catalog;
pub mod domain_catalog;
pub mod events;
pub mod forgotten_domains;
pub mod garbage;
pub mod gc_plans;
pub mod jobs;
pub mod locks;
pub mod members;
pub mod projections;
pub mod restore;
pub mod sessions;
pub mod settings;
pub mod state_hashes;
pub(crate) mod table;
pub mod txn;
pub mod work;
pub mod workers;
