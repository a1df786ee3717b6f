//! The domain modules.

pub(crate) mod catalog_transfer;
pub(crate) mod lifecycle;
pub(crate) mod removal;
