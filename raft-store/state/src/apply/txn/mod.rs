//! The transaction lifecycle.
//!
//! - `begin`: admission, locking and start.
//! - `finish`: commit and abort.
//! - `retry`: immediate retry on request.
//! - `hints`: hints for refusals from workers.

pub(crate) mod begin;
pub(crate) mod finish;
pub(crate) mod hints;
pub(crate) mod retry;
