//! The transaction modules.

pub(crate) mod api;
pub(crate) mod noop;
pub(crate) mod watch;
