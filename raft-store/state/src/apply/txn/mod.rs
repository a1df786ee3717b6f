//! The txn modules.

pub(crate) mod begin;
pub(crate) mod finish;
pub(crate) mod hints;
pub(crate) mod retry;
