//! One end-to-end test with real processes for each capability that the README names. `process-tests` tests them in depth.
//!
//! - `site`: the cluster and the files of a test.
//! - Each other module tests one line of the README's "What it does", or its demo.

#![deny(unused_must_use)]

mod backups;
mod cluster;
mod creation;
mod disks;
mod reports;
mod single_run;
mod site;
