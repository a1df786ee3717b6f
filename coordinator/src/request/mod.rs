//! The request modules.

pub(crate) mod call;
pub(crate) mod mutation;
pub(crate) mod page;
pub(crate) mod progress;
pub(crate) mod resolve;
pub(crate) mod worker_call;
