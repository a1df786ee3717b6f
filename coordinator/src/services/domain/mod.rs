//! `DomainService`: storage domains.
//!
//! - `api`: the gRPC handlers; create, set, get and list.
//! - `lifecycle`: maintenance, rename, detach, attach, delete and forget.
//! - `check`: compares the catalog with the files in a domain.

pub(crate) mod api;
pub(crate) mod check;
pub(crate) mod lifecycle;
