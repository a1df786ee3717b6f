//! Tests of garbage collection.

pub mod garbage;
pub mod last_copies;
pub mod unconfirmed;
