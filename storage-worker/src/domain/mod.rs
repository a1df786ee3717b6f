//! Storage domains, and the placements in them.
//!
//! - [`file`](mod@file): domains in a directory, in oVirt's layout.
//! - `placement_mark`, `error`: what all kinds share.

mod error;
pub mod file;
mod placement_mark;

pub use error::DomainError;
pub use placement_mark::PlacementMark;
