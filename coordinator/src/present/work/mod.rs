//! Transactions and their jobs.
//!
//! - `transaction`, `job`: one kind of row each.
//! - `task`: a task, and its progress over all steps.
//! - `live`: the stages of transactions on running VMs.
//! - `dry_run`: the plan of an operation that was not started.
//! - `phase_text`: one sentence on what a transaction is doing.
//! - `next_action`: who must act next on an open transaction, and the commands that help.

pub(super) mod dry_run;
pub(super) mod job;
pub(super) mod live;
pub(super) mod next_action;
pub(super) mod phase_text;
pub(super) mod task;
pub(super) mod transaction;
