//! Tests of the life of transactions.

pub mod noop;
pub mod phases;
pub mod remembering;
pub mod transactions;
