//! `ClusterService`: status and membership.
//!
//! - `api`: the gRPC handlers, and the health checks of members, workers and domains.
//! - `status_checks`: health checks for maintenance, draining and fencing.

pub(crate) mod api;
pub(crate) mod status_checks;
