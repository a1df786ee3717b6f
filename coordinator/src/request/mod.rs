//! Helpers that the request handlers share.
//!
//! - `call`: the deadline, reads and proposals of one unary call.
//! - `mutation`: request ids, idempotent retries and dry runs.
//! - `resolve`, `job_lookup`: look up names and ids.
//! - `ownership`: what only one principal and admins may use.
//! - `page`: pagination.
//! - `stale`: reads without a quorum, on request.
//! - `measure`, `progress`, `worker_call`: direct calls to workers.

pub(crate) mod call;
pub(crate) mod job_lookup;
pub(crate) mod measure;
pub(crate) mod mutation;
pub(crate) mod ownership;
pub(crate) mod page;
pub(crate) mod progress;
pub(crate) mod resolve;
pub(crate) mod stale;
pub(crate) mod worker_call;
