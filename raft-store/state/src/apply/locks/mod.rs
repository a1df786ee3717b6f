//! The locks modules.

pub(crate) mod admin;
pub(crate) mod catalog_locks;
pub(crate) mod grant_waiters;
pub(crate) mod sessions;
