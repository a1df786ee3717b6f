//! One end-to-end test with real processes for each capability that the README names. `process-tests` tests them in depth.
//!
//! - `site`: the cluster and the files of a test.
//! - `vms`: the tests that need libvirt. Firmware state and Pacemaker take too long, so only `process-tests` has them.
//! - Each other module tests one subject.

#![deny(unused_must_use)]

mod backups;
mod cluster;
mod creation;
mod disks;
mod fencing;
mod reports;
mod site;
mod vms;
