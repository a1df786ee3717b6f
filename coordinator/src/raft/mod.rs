//! The Raft RPCs between members.
//!
//! - `network`: outgoing calls, for openraft.
//! - `stream`, `commit_urgency`: pipelined log replication, and which commits it announces at once.
//! - `snapshot`: snapshot transfer, both ends.
//! - `service`: incoming calls.
//! - `history`: the check that a leader's log continues this member's.
//! - `convert`: openraft types to and from wire messages.

mod commit_urgency;
mod convert;
mod history;
mod network;
mod service;
mod snapshot;
mod stream;

pub(crate) use network::PeerNetwork;
pub(crate) use service::RaftServer;
