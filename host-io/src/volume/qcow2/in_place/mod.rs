//! Changes an existing image.
//!
//! - `grow`, `allocate`, `refcount_growth`: add clusters and tables.
//! - `rebase`: changes the backing file.
//! - `repair`: rebuilds the reference counts.

pub(super) mod allocate;
pub(super) mod grow;
pub(super) mod rebase;
pub(super) mod refcount_growth;
pub(super) mod repair;
