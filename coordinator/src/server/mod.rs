//! The member's gRPC port.
//!
//! - `routes`: the services and their guards.
//! - `dispatch`: passes public calls to their handlers.
//! - `readiness`: enables the services in stages during startup.
//! - `peer_auth`: checks calls from other members.
//! - `health`: the standard health service.

mod dispatch;
pub(crate) mod health;
pub(crate) mod peer_auth;
pub(crate) mod readiness;
pub(crate) mod routes;

pub(crate) use routes::all;
pub(crate) use routes::standard;
