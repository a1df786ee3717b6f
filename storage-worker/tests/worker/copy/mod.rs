//! Tests of copies and of the chains that they build.

pub mod chain_build;
pub mod flatten_hostile;
pub mod local;
pub mod resumed;
pub mod stream;
