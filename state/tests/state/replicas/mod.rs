//! Tests of replicas and increments.

pub mod anchors;
pub mod coverage;
pub mod maintenance;
pub mod shared_anchors;
pub mod syncs;
