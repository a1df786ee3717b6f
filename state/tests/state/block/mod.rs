//! Tests of block domains.

pub mod acceptance;
pub mod array;
pub mod cost;
pub mod discard;
pub mod domains;
pub mod fencing;
pub mod fencing_histories;
pub mod fixture;
pub mod free_ranges;
pub mod guest_histories;
pub mod guests;
pub mod handover;
pub mod histories;
pub mod luns;
pub mod records;
pub mod relocation;
pub mod san;
