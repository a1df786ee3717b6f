//! The code around gRPC calls. The crate's root exports and describes the public modules.
//!
//! - `secret`: the cluster secret, which `auth` exports.
//! - `host_status`: what a member or worker reports about its host.

pub mod auth;
mod host_status;
mod secret;
pub mod stale;
pub mod status;
pub mod summary;
