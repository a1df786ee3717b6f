//! Tests of members, settings, feature levels and restores.

pub mod fill;
pub mod hashes;
pub mod levels;
pub mod members;
pub mod restore;
pub mod settings;
pub mod worker_levels;
