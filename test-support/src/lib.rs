//! What the tests of several crates share. The product does not depend on this crate.

pub mod benchmark;
pub mod skip;
