//! Byte streams between this worker and its peers, and the worker's gRPC port.
//!
//! - `server`: the port, with `transfer_service` for clients and `data_service` for workers and members.
//! - `tickets`: matches a stream to its attempt.
//! - `pull`: the client side of a copy between workers. `pull_codec` frames its messages on both sides, and
//!   `lanes` spreads them over several connections.
//! - `chunks`, `reader_stream`: stream messages.
//! - `progress`: live progress of attempts.
//! - `inspection`: reads, checks and adopts domains, and finds a guest's addresses, on a member's request.

mod chunks;
mod data_service;
mod inspection;
mod lanes;
mod progress;
mod pull;
mod pull_codec;
mod reader_stream;
mod server;
mod tickets;
mod transfer_service;

pub(crate) use inspection::Inspector;
pub(crate) use progress::ProgressBoard;
pub(crate) use progress::ProgressRow;
pub(crate) use pull::PullClient;
pub(crate) use server::TransferServer;
pub(crate) use tickets::Peer;
pub(crate) use tickets::Reader;
pub(crate) use tickets::Sender;
pub(crate) use tickets::Tickets;
