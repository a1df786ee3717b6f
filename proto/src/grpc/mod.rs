//! The generated API and the code around its calls. The crate's root exports and describes the public modules.
//!
//! - `secret`: the cluster secret, which `auth` exports.
//! - `json`: completes the JSON form of the messages that the CLI prints.
//! - `host_status`: what a member or worker reports about its host.

pub mod auth;
mod host_status;
pub(crate) mod json;
mod secret;
pub mod stale;
pub mod status;
pub mod summary;
pub mod unary;
pub mod wire;
