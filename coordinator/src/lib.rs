//! The member of sdm: services, proposals, reads, worker gateway and garbage collector.
//!
//! ```text
//!  port ─ door ─ guard ─ services, gateway ──┐            collector
//!                        raft/service        │ propose, read, keep_alive
//!                             │             Core ── route ─▶ leader (here, or one hop)
//!                           openraft ◀───────┘ ◀── timekeeper (leader)
//!                        raft/network ─▶ other members
//! ```
//!
//! It decides nothing about storage: `sdm-state` does, inside `apply`.

#![forbid(unsafe_code)]

mod background;
mod config;
pub mod consensus;
mod error;
mod gateway;
mod lifecycle;
mod membership;
mod present;
mod raft;
mod request;
mod server;
mod services;
#[cfg(test)]
mod test_state;

pub use config::MemberConfig;
pub use config::Start;
pub use consensus::core::Core;
pub use consensus::core::Proposed;
pub use error::MemberError;
pub use lifecycle::run::run;
pub use lifecycle::run::run_with;
