//! `DiskService`: making, changing, copying, moving, deleting and showing disks. Bytes never pass a
//! member: an import and an export name the worker to which the command connects.

mod api;
mod copy;
mod lifecycle;
mod query;
mod update;
mod validate;

pub(crate) use api::DiskApi;
pub(super) use copy::Copying;
pub(super) use copy::begin_copy;
pub(super) use lifecycle::begin_deletion;
pub(super) use query::list_disks;
pub(super) use validate::description;
pub(super) use validate::format_if_any;
