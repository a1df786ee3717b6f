//! Tests of replicas and increments.

pub mod anchors;
pub mod maintenance;
pub mod syncs;
