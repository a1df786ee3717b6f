//! The transaction lifecycle.
//!
//! - `begin`: admission, locking and start.
//! - `finish`: commit and abort.
//! - `outdated_waiters`: the waiting requests that a commit ends.
//! - `retry`: immediate retry on request.
//! - `hints`: hints for refusals from workers.

pub(crate) mod begin;
pub(crate) mod finish;
pub(crate) mod hints;
mod outdated_waiters;
pub(crate) mod retry;
