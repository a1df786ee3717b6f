//! The worker's tests that must run one at a time: see [`ALONE`].
//!
//! - `commit`, `merge`, `merge_faults`, `properties`, `repair`, `resize`: changes in place, verified with QEMU's tools.
//! - `crashes`, `failpoints`, `checkpoints`: crashes, storage errors and pauses at chosen calls.
//! - `chains`: the chains that the tests of merges and properties share.

mod chains;
mod checkpoints;
mod commit;
mod crashes;
mod failpoints;
#[path = "../worker/fixture/mod.rs"]
mod fixture;
mod merge;
mod merge_faults;
mod properties;
mod repair;
mod resize;

/// Held by each test, for two reasons. Failpoints are global to the process. And between fork and exec, a program that
/// another test starts holds every open file, and so keeps the lock on an image that was just closed.
static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
