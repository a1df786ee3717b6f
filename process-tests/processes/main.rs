//! End-to-end tests: clusters of real processes on the loopback network, driven by `sdm` commands. `process-tests/run
//! garbage` runs one module.
//!
//! `sdm-test-cluster` starts the clusters and runs the commands. `sdm-test-processes` has processes, mounts, tools and
//! temporary directories.
//!
//! - `images`: generates valid and invalid disk images.
//! - `luns`: an independent reader of block domains.
//! - Each other module tests one feature.

// A test that ignores the result of a command passes if the command never arrives.
#![deny(unused_must_use)]

mod adoption;
mod bad_input;
mod block_domains;
mod bytes;
mod commands;
mod guest_data;
mod images;
mod imports;
mod locking;
mod lun_kills;
mod luns;
mod membership;
mod monitoring;
mod operations;
mod operations_each;
mod operations_killed;
mod operations_refused;
mod release;
mod status_page;
mod storage;
mod tasks;
mod tls;
mod vm_definitions;
mod vms;
mod whole_vms;
mod workers;
