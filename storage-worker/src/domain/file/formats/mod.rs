//! The names in a file domain, and the formats of its small files.

pub(super) mod identity;
pub(super) mod location;
pub(super) mod metadata;
pub(super) mod names;
pub(super) mod stored_catalog;
pub(super) mod volume_metadata;
