//! Lists a file domain's contents, and compares them with a catalog. Read-only.

pub(super) mod catalog_comparison;
pub(super) mod check;
pub(super) mod inspect;
pub(super) mod ownership;
