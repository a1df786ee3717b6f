//! The adapters between openraft and the state.
//!
//! - `state_machine`: applies entries, and builds and installs snapshots.
//! - `snapshot_task`: starts the snapshots that are due.
//! - `config`: openraft's timing and log retention.

mod config;
mod snapshot_task;
mod state_machine;

pub use config::LogCut;
pub use config::raft_config;
pub use snapshot_task::drive_snapshots;
pub use state_machine::SnapshotBuilder;
pub use state_machine::StateMachine;

use crate::types::TypeConfig;

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;
