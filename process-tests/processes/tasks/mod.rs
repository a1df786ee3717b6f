//! Operations of several steps, which the cluster runs as tasks.
//!
//! - `site`: a cluster with a VM, whose tasks can be held between their steps.
//! - `interruptions`: kills and aborts after each step of each operation.
//! - `control`: progress, pauses, limits and repetitions.
//! - `refusals`: space, draining domains and absent disks.

mod control;
mod interruptions;
mod refusals;
mod site;
