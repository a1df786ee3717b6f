//! `ClusterService`: status and membership.
//!
//! - `api`: the gRPC handlers, and the health checks of members, workers and domains.
//! - `space_checks`: health checks for low space and overcommit.
//! - `status_checks`: health checks for maintenance, draining and fencing.

pub(crate) mod api;
mod space_checks;
pub(crate) mod status_checks;
