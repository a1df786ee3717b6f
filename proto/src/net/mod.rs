//! Network connections.
//!
//! - `transport`: the `Transport` trait and its TCP implementation.
//! - `listener`: limits on accepted TCP connections.
//! - `channel`: gRPC channels and servers with the shared settings.
//! - `http`: the HTTP listener.
//! - `file_offer`: passing an open file to a worker on the same host.

mod channel;
pub mod file_offer;
pub mod http;
mod listener;
mod transport;

pub use channel::channel;
pub use channel::counted_server;
pub use channel::is_connect_failure;
pub use channel::server;
pub use channel::worker_channel;
pub use transport::Connection;
pub use transport::Incoming;
pub use transport::Peer;
pub use transport::TcpTransport;
pub use transport::Transport;
