//! Tests of replicas and increments.

pub mod anchors;
pub mod care;
pub mod syncs;
