//! The background modules.

pub(crate) mod collector;
pub(crate) mod timekeeper;
pub(crate) mod version_report;
