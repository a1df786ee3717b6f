//! The domain modules.

pub(crate) mod api;
pub(crate) mod check;
pub(crate) mod lifecycle;
