//! The encoding modules.

pub mod envelope;
pub(crate) mod snapshot_rows;
