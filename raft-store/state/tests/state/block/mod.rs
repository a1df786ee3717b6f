//! Tests of block domains.

pub mod array;
pub mod cost;
pub mod domains;
pub mod fencing;
pub mod fixture;
pub mod free_ranges;
pub mod guests;
pub mod handover;
pub mod histories;
pub mod records;
