//! Code that several commands share.
//!
//! - `mutation_args` and `confirm` are the options of mutations; `submit` and `wait` start one and wait for it.
//! - `task` starts an operation of several steps, and sends it the data of disks.
//! - `feature_level` refuses a request that the cluster's members are too old for.
//! - `labels` parses labels and label filters; `list` reads paged lists, and `history` has the filters and gap reports of `txn` and `events`.
//! - `listening` and `data_dir` check the addresses and classify the directory errors of members and workers.
//! - `timers` has the options for Raft's timers.

pub mod confirm;
pub mod data_dir;
pub(crate) mod feature_level;
pub(crate) mod history;
pub(crate) mod labels;
pub(crate) mod list;
pub mod listening;
pub(crate) mod mutation_args;
pub(crate) mod submit;
pub(crate) mod task;
pub mod timers;
pub(crate) mod wait;

pub use list::list_all;
pub use mutation_args::JobMutation;
pub use mutation_args::LOCK_CLUSTER_VARIABLE;
pub use mutation_args::LOCK_EPOCH_VARIABLE;
pub use mutation_args::LOCK_SESSION_VARIABLE;
pub use mutation_args::LOCK_TOKEN_VARIABLE;
pub use mutation_args::Mutation;
pub use wait::show;
pub use wait::wait_for_outcome;
