//! Checks an assignment before its order runs, and builds the report on its outcome.
//!
//! - `validation`, `allowed_paths`: decode and validate an assignment; the `--reach` check.
//! - `report`: an order's outcome as a report.

pub(crate) mod allowed_paths;
pub(crate) mod report;
pub(crate) mod validation;

pub(crate) use allowed_paths::AllowedPaths;
pub(crate) use report::refusal_by_storage;
