//! Integration tests that run members in one process. To run one module: `cargo test --workspace --test
//! coordinator services_lock`.
//!
//! - `cluster`: a fixture with several members on a network that can be partitioned.
//! - `fixture`: a fixture with one member and fake workers.
//! - `member_*`, `failover`, `partial_faults`: Raft, membership and time.
//! - `gateway_*`: worker sessions and assignments.
//! - `services_*`: the public API.

mod cluster;
mod failover;
mod fixture;
mod gateway_cluster;
mod gateway_session;
mod gateway_work;
mod member_changes;
mod member_cluster;
mod member_identity;
mod member_joining;
mod member_states;
mod member_time;
mod partial_faults;
mod services_attach;
mod services_disk;
mod services_dispatch;
mod services_lists;
mod services_lock;
mod services_lock_table;
mod services_noop;
mod services_progress;
