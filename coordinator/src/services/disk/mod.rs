//! `DiskService`. Disk data never passes through a member: an import or export names the worker that the client
//! connects to.
//!
//! - `lifecycle`: create, import, export, move and delete.
//! - `copy`: copy, clone, convert and flatten.
//! - `update`: rename, describe and resize.
//! - `query`: get, list and verify.
//! - `validate`: checks of request fields.

mod copy;
mod lifecycle;
mod query;
mod update;
mod validate;

pub(crate) use copy::*;
pub(crate) use lifecycle::*;
pub(crate) use query::*;
pub(crate) use update::*;
pub(super) use validate::description;
pub(super) use validate::format_if_any;
pub(super) use validate::rounded;
