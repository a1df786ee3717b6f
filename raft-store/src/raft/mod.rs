//! The adapters between openraft and the state.
//!
//! - `state_machine`: applies entries, and builds and installs snapshots.
//! - `config`: openraft's timing and log retention.

mod config;
mod state_machine;

pub use config::LogCut;
pub use config::RaftTiming;
pub use config::raft_config;
pub use state_machine::SnapshotBuilder;
pub use state_machine::StateMachine;
