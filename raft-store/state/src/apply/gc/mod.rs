//! The gc modules.

pub(crate) mod admin;
pub(crate) mod collect;
pub(crate) mod orphans;
pub(crate) mod trash;
