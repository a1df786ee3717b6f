//! The stored and transmitted form of the state.
//!
//! - `envelope`: the versioned wrapper around entries, commands, replies and rows.
//! - `snapshot_rows`: conversion between the state and snapshot rows.

pub mod envelope;
pub(crate) mod snapshot_rows;
