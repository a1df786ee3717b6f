//! Applies changes to storage domains.
//!
//! - `catalog_transfer`: writes or reads a domain's catalog during detach and attach.
//! - `lifecycle`: maintenance, activation, rename and deletion.
//! - `removal`: removes a detached or forgotten domain's rows in batches.
//! - `sanlock`: turns SANLock on and off, and assigns host ids.

pub(crate) mod catalog_transfer;
pub(crate) mod lifecycle;
pub(crate) mod removal;
pub(crate) mod sanlock;
