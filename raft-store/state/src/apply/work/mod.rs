//! The work modules.

pub(crate) mod attempts;
pub(crate) mod fencing;
pub(crate) mod preparation;
pub(crate) mod reports;
pub(crate) mod stale_writers;
pub(crate) mod workers;
