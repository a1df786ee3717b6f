//! Changes to running VMs.
//!
//! - `runs`: begins and ends runs and their sides.
//! - `fencing`: ends the sides of fenced hosts.
//! - `hotplug`: adds and removes the disks of a run.

pub(crate) mod fencing;
pub(crate) mod hotplug;
pub(crate) mod runs;
