//! A file domain's life cycle, from the probe of its storage to its deletion.

pub(super) mod adopt;
pub(super) mod attach;
pub(super) mod create;
pub(super) mod delete;
pub(super) mod detach;
pub(super) mod format;
pub(super) mod probe;
pub(super) mod rename;
