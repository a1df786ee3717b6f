//! Tests of transactions on running VMs.

pub mod fixture;
pub mod histories;
pub mod merges;
pub mod operations;
pub mod qemu_faults;
