//! The backup modules.

pub(crate) mod api;
pub(crate) mod inventory;
pub(crate) mod reconcile;
pub(crate) mod recovery;
pub(crate) mod recovery_chain;
