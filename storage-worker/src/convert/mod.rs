//! The convert modules.

pub(crate) mod allowed_paths;
pub(crate) mod assignment;
pub(crate) mod build_order;
pub(crate) mod report;
pub(crate) mod task;
pub(crate) mod volume_spec;

pub(crate) use allowed_paths::Reach;
pub(crate) use assignment::Unreadable;
pub(crate) use report::finding;
pub(crate) use report::refusal_by_storage;
pub(crate) use volume_spec::expected_placement;
