//! The Raft RPCs between members.
//!
//! - `network`: outgoing calls, for openraft.
//! - `stream`: pipelined log replication.
//! - `snapshot`: snapshot transfer, both ends.
//! - `service`: incoming calls.
//! - `convert`: openraft types to and from wire messages.

mod convert;
mod network;
mod service;
mod snapshot;
mod stream;

pub(crate) use network::PeerNetwork;
pub(crate) use service::RaftServer;
