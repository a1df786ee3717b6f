//! The sdm coordinator: one member of the Raft cluster, with its gRPC services.
//!
//! ```text
//!  port ─ readiness ─ guard ─ services, gateway ──┐            collector
//!                             raft/service        │ propose, read, keep_alive
//!                                  │             Core ── leader_routing ─▶ leader (here, or one hop)
//!                                openraft ◀───────┘ ◀── timekeeper (leader)
//!                             raft/network ─▶ other members
//! ```
//!
//! This crate makes no decisions about storage. `sdm-state` makes them, inside `apply`.
//!
//! # Layout
//!
//! A module imports only the modules that are listed before it.
//!
//! - `config`, `error`: settings and exit errors.
//! - `test_state`: sample states for unit tests.
//! - `local_archive`: this member's history archive.
//! - `worker_hosts`: the clocks and CAs of the connected workers.
//! - `query_pool`, `read_scope`: the threads that run queries, and what their caller has asked for.
//! - `consensus`: [`Core`], the handle for proposals, reads and session leases.
//! - `raft`, `membership`: Raft RPCs and membership changes.
//! - `deleters`: which garbage the workers can delete.
//! - `present`: converts state rows to API messages, and derives their health.
//! - `history`: searches transactions and events in the state and in the archives.
//! - `request`: deadlines, idempotency, name lookup, paging and calls to workers.
//! - `background`: periodic tasks.
//! - `gateway`: the streams to workers.
//! - `services`: the gRPC services.
//! - `server`: routes, readiness, peer checks and health.
//! - `metrics`: Prometheus metrics.
//! - `http`: the HTTP routes, for health probes, metrics and the status page.
//! - `lifecycle`: bootstrap, join, startup and shutdown.

#![forbid(unsafe_code)]

mod background;
mod config;
pub mod consensus;
mod deleters;
mod error;
mod gateway;
mod history;
mod http;
mod lifecycle;
mod local_archive;
mod membership;
mod metrics;
mod present;
mod query_pool;
mod raft;
mod read_scope;
mod request;
mod server;
mod services;
#[cfg(test)]
mod test_state;
mod worker_hosts;

pub use config::BackupSchedule;
pub use config::MemberConfig;
pub use config::Start;
pub use consensus::core::Core;
pub use consensus::core::Proposed;
pub use error::MemberError;
pub use lifecycle::first_start::FirstStart;
pub use lifecycle::run::run;
pub use lifecycle::run::run_with;
