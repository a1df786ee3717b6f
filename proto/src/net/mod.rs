//! The net modules.

mod channel;
mod listener;
mod simulated;
mod transport;

pub use channel::channel;
pub use channel::server;
pub use simulated::SimulatedNetwork;
pub use transport::Connection;
pub use transport::Incoming;
pub use transport::TcpTransport;
pub use transport::Transport;
