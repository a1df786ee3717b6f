//! Tests of garbage collection.

pub mod garbage;
pub mod unconfirmed;
