//! What the tests of several crates share. The product does not depend on this crate.

pub mod benchmark;
pub mod clock;
pub mod member_disk;
pub mod network;
pub mod skip;
