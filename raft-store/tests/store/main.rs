//! Integration tests of the log, snapshots, backups and openraft adapters, in one binary with one module per topic.
//! `cargo test --workspace --test store golden` runs one module.

mod backup;
mod common;
mod conformance;
mod damaged_directory;
mod failpoints;
mod full_disk;
mod golden;
mod identity_file;
mod log_on_a_simulated_disk;
mod lost_log;
mod newer_versions;
mod real_directory;
mod seeding;
mod snapshots;
mod three_members;
mod torn_deletions;
