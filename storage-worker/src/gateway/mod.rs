//! The worker's connection to the cluster: opens a session at any member, renews the lease, receives assignment sets in
//! order, and repeats reports until a set no longer names them.
//!
//! ```text
//!            hello, pings, reports                 DesiredState (watch)
//!  member ◄────────────────────────── Gateway ─────────────────────► supervisor
//!         ──────────────────────────►         ◄─────────────────────
//!            welcome, pongs, sets                  Outbox (reports)
//! ```
//!
//! - `connection`: the main loop, which publishes the `desired_state` for the supervisor.
//! - `link`, `endpoints`: one gRPC stream, and the choice of the next member.
//! - `lease`, `outbox`: the lease timer, and the reports to send.
//! - `libvirt_status`: what the keepalives say about libvirt.

mod connection;
mod desired_state;
mod endpoints;
mod lease;
mod libvirt_status;
mod link;
mod outbox;

pub(crate) use connection::Gateway;
pub(crate) use connection::GatewayError;
pub(crate) use connection::GatewaySettings;
pub(crate) use desired_state::DesiredState;
pub(crate) use outbox::Outbox;
