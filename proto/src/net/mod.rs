//! Network connections.
//!
//! - `transport`: the `Transport` trait and its TCP implementation.
//! - `listener`: limits on accepted TCP connections.
//! - `channel`: gRPC channels with the shared settings.
//! - `file_offer`: passing an open file to a worker on the same host.

mod channel;
pub mod file_offer;
mod listener;
mod transport;

pub use channel::CONNECTION_WINDOW;
pub use channel::STREAM_WINDOW;
pub use channel::channel;
pub use channel::is_connect_failure;
pub use channel::worker_channel;
pub use transport::Connection;
pub use transport::Incoming;
pub use transport::Peer;
pub use transport::TcpTransport;
pub use transport::Transport;
