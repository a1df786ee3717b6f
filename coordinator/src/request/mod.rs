//! Helpers that the request handlers and the background tasks share.
//!
//! - `call`: the deadline, reads and proposals of one unary call.
//! - `mutation`: request ids, idempotent retries and dry runs.
//! - `resolve`, `job_lookup`: look up names and ids.
//! - `ownership`: what only one principal and admins may use.
//! - `page`: pagination.
//! - `stale`: reads without a quorum, on request.
//! - `measure`, `clusters`, `progress`, `worker_call`: direct calls to workers.
//! - `disk_files`, `expected_files`: ask a worker whether a disk's files are intact and not in use.
//! - `stamps`: asks whether the disk has left those files.
//! - `readings`: records what such a check has found in the files of replicas.
//! - `certificates`, `replicas`: the changes that both clients and background tasks propose.

pub(crate) mod call;
pub(crate) mod certificates;
pub(crate) mod clusters;
pub(crate) mod disk_files;
pub(crate) mod expected_files;
pub(crate) mod job_lookup;
pub(crate) mod measure;
pub(crate) mod mutation;
pub(crate) mod ownership;
pub(crate) mod page;
pub(crate) mod progress;
pub(crate) mod readings;
pub(crate) mod replicas;
pub(crate) mod resolve;
pub(crate) mod stale;
pub(crate) mod stamps;
pub(crate) mod worker_call;
