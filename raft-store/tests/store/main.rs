//! The tests of the store, one program: log, snapshots and openraft over them, on real and on simulated disks.
//! `cargo test -p sdm-raft-store --test store golden` runs one module.

mod backup;
mod common;
mod damaged_folder;
mod full_disk;
mod golden;
mod log_on_a_simulated_disk;
mod lost_log;
mod newer_versions;
mod snapshots;
mod three_members;
mod torn_deletions;
