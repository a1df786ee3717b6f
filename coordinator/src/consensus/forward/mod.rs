//! Forwards commands to the leader over one long-lived stream per member. Batching commands and replies on a stream
//! costs half as much as one call per command.
//!
//! - `client`: the follower's end of the stream.
//! - `server`: the leader's end.
//! - `leader_probe`: starts an early election when a majority has lost the leader.
//! - `leader_silence`: notices a leader that sends nothing.

mod client;
pub(crate) mod leader_probe;
pub(crate) mod leader_silence;
mod server;

pub(crate) use client::Forwarder;
pub(crate) use server::Answers;
pub(crate) use server::serve;
