//! `DiskService`. Disk data never passes through a member: an import or export names the worker that the client
//! connects to.
//!
//! - `api`: the gRPC handlers.
//! - `lifecycle`: create, import, export, move and delete.
//! - `copy`: copy, clone, convert and flatten.
//! - `update`: rename, describe and resize.
//! - `query`: get and list.
//! - `validate`: checks of request fields.

mod api;
mod copy;
mod lifecycle;
mod query;
mod update;
mod validate;

pub(crate) use api::DiskApi;
pub(super) use copy::CopyRequest;
pub(super) use copy::begin_copy;
pub(super) use lifecycle::begin_deletion;
pub(super) use query::list_disks;
pub(super) use validate::description;
pub(super) use validate::format_if_any;
