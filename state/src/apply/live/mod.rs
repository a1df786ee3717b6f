//! Runs the stages of transactions on running VMs (docs/adr/0028). The catalog changes only at the commit.
//!
//! - `stages`: the sequence of stages, which results advance.
//! - `interruptions`: aborts, failed attempts and the end of the run. None of them ends a stage that needs a result.
//! - `effects`: what each operation changes in the catalog.
//! - `merge`: what only the deletion of a snapshot needs.
//! - `added_leaf`: the empty leaf that shortens QEMU's scan.

mod added_leaf;
mod effects;
pub(in crate::apply) mod interruptions;
pub(super) mod merge;
pub(in crate::apply) mod stages;

pub(crate) use interruptions::run_ended;
