//! Tests of the state machine, in one binary: scenarios by topic, golden scripts and recordings, and random histories
//! checked against models. `cargo test -p sdm-state --test state garbage` runs one module.

#![expect(clippy::disallowed_methods, reason = "tests check display text")]

mod adoption;
mod attachments;
mod chains;
mod checkpoints;
mod contents_model;
mod crafted;
mod domain_cost;
mod domain_forget;
mod domain_pieces;
mod domains;
mod envelope;
mod exports;
mod fencing;
mod fill;
mod garbage;
mod golden;
mod guest_data;
mod guest_sizes;
mod hashes;
mod job_control;
mod labels;
mod late_writers;
mod lease_histories;
mod leases;
mod levels;
mod lock_cost;
mod lock_model;
mod lock_modes;
mod lock_queues;
mod lock_settling;
mod lock_table;
mod locks;
mod measuring;
mod members;
mod merging;
mod mounts;
mod naive;
mod naive_model;
mod noop;
mod ownership;
mod phases;
mod plane;
mod random_histories;
mod remembering;
mod restore;
mod script;
mod scripts;
mod settings;
mod sharing;
mod stale_locks;
mod transactions;
mod unconfirmed;
mod world;
