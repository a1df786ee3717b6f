//! Converts between the wire protocol and the worker's own types, and validates wire input.
//!
//! - `assignment`, `build_order`, `volume_spec`: a wire assignment to a `task`, which holds the order and its stream.
//! - `lease`: wire lockspaces and leases.
//! - `live_order`: orders on running VMs, and their results.
//! - `report`: an order's outcome to a wire report.
//! - `allowed_paths`: the `--reach` check.

pub(crate) mod allowed_paths;
pub(crate) mod assignment;
pub(crate) mod build_order;
pub(crate) mod lease;
pub(crate) mod live_order;
pub(crate) mod report;
pub(crate) mod task;
pub(crate) mod volume_spec;

pub(crate) use allowed_paths::AllowedPaths;
pub(crate) use assignment::InvalidAssignment;
pub(crate) use report::finding;
pub(crate) use report::ownership_finding;
pub(crate) use report::refusal_by_storage;
pub(crate) use volume_spec::expected_placement;
