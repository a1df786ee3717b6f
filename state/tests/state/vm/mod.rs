//! Tests of runs, guests and definitions.

pub mod definitions;
pub mod fixture;
pub mod foreign_chains;
pub mod guests;
pub mod histories;
pub mod machines;
mod missing_disks;
pub mod runs;
