//! Mirrors the files of a replica to another site, repairs them from there, and reads their points without a cluster.
//! It runs with the operator's credentials, so it is no part of a member or a worker.
//!
//! A module imports only those that are listed before it.
//!
//! - `blocking`: calls that a hung mount can stall.
//! - `order`: the order of the points that manifests list.
//! - `directory`, `manifest_copies`, `stored_files`: the manifests and the files of a replica in a directory.
//! - `selection`: the point and the chains that a restore reads.
//! - `site`, `tool`: what a mirror needs from its storage, and how rsync and rclone provide that.
//! - `retention`: the files that a mirror may delete.
//! - `transfer`, `repair`: copy files to a mirror, and back.
//! - `kill_tests`: ends a transfer between any two calls.

mod blocking;
pub mod directory;
#[cfg(test)]
mod kill_tests;
mod manifest_copies;
mod order;
pub mod repair;
mod retention;
pub mod selection;
pub mod site;
pub mod stored_files;
pub mod tool;
pub mod transfer;

pub use blocking::blocking;
