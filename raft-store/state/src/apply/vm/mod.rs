//! Changes to running VMs.
//!
//! - `runs`: begins and ends runs and their sides.
//! - `fencing`: ends the sides of fenced hosts.
//! - `foreign_chain`: records a chain that another program made.
//! - `hotplug`: adds and removes the disks of a run.

pub(crate) mod fencing;
pub(in crate::apply) mod foreign_chain;
pub(crate) mod hotplug;
pub(crate) mod runs;
