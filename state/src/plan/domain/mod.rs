//! Plans the requests about domains.
//!
//! - `changes`, `sanlock`: plans by kind of request.
//! - `block_domains`, `block_space`: the creation and growth of block domains, what they cannot do, and the extents
//!   that work needs.
//! - `luns`: the drain, the removal and the acceptance of LUNs.
//! - `attached_catalog`: checks for the rows of an attached domain.
//! - `handback`: what a detach and an attach need so that oVirt can use the domain in between.
//! - `stuck_txns`: the transactions that end when a domain is forgotten.

pub(crate) mod attached_catalog;
pub(crate) mod block_domains;
pub(crate) mod block_space;
pub(crate) mod changes;
pub mod handback;
mod luns;
pub(super) mod sanlock;
mod stuck_txns;
