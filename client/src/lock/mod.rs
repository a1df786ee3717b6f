//! Locks that a client holds.
//!
//! - `session` opens a session, renews its lease and acquires locks under it.
//! - `stream` batches concurrent lock requests to one member.

mod session;
mod stream;

pub use session::LockSession;
pub(crate) use stream::LockStream;
