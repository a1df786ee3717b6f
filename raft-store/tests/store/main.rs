//! Integration tests of the log, snapshots, backups and openraft adapters, in one binary with one module per topic.
//! `cargo test -p sdm-raft-store --test store golden` runs one module.

mod backup;
mod common;
mod damaged_folder;
mod full_disk;
mod golden;
mod log_on_a_simulated_disk;
mod lost_log;
mod newer_versions;
use sdm_test_support::skip;
mod snapshots;
mod three_members;
mod torn_deletions;
