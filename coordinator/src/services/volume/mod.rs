//! The volume modules.

pub(crate) mod api;
pub(crate) mod check;
