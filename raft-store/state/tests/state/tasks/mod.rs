//! Tests of tasks, the transactions that run other transactions.

pub mod goals;
mod histories;
pub mod leader;
mod rules;
