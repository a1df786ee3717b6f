//! Changes to running VMs.
//!
//! - `runs`: begins and ends runs and their sides.
//! - `fencing`: ends the sides of fenced hosts.

pub(crate) mod fencing;
pub(crate) mod runs;
