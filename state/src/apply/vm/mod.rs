//! Changes to running VMs.
//!
//! - `runs`: begins and ends runs and their sides.
//! - `fencing`: ends the sides of fenced hosts.
//! - `foreign_chain`: records a chain that another program made.
//! - `hotplug`: adds and removes the disks of a run.
//! - `missing_disks`: follows a VM that has lost a disk.
//! - `definitions`: stored definitions, their firmware state, and the versions that snapshots and replicas keep.

pub(in crate::apply) mod definitions;
pub(crate) mod fencing;
pub(in crate::apply) mod foreign_chain;
pub(crate) mod hotplug;
mod missing_disks;
pub(crate) mod runs;
