//! Applies changes to storage domains.
//!
//! - `catalog_transfer`: writes or reads a domain's catalog during detach and attach.
//! - `lifecycle`: maintenance, activation, rename and deletion.
//! - `ovirt_adoption`: adds the disks that oVirt created to a domain that is being attached.
//! - `ovirt_changes`: updates the disks that oVirt changed while the domain was detached.
//! - `probes`: records the result of a storage probe.
//! - `removal`: removes a detached or forgotten domain's rows in batches.
//! - `sanlock`: turns SANLock on and off, and assigns host ids.

pub(crate) mod catalog_transfer;
pub(crate) mod lifecycle;
pub(crate) mod ovirt_adoption;
mod ovirt_changes;
pub(crate) mod probes;
pub(crate) mod removal;
pub(crate) mod sanlock;
