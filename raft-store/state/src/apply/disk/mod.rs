//! The disk modules.

pub(crate) mod acceptance;
pub(crate) mod attachments;
pub(crate) mod chains;
pub(crate) mod merge_in_place;
pub(crate) mod projections;
pub(crate) mod resize;
