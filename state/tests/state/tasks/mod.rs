//! Tests of tasks, the transactions that run other transactions.

pub mod goals;
pub mod histories;
pub mod leader;
mod rules;
mod space;
