//! The cluster modules.

pub(crate) mod api;
pub(crate) mod status_checks;
