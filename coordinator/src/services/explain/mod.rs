//! `ExplainService`: describes any object from the applied state: what it is, who holds it, what blocks it, its recent
//! events, and the commands to run next.
//!
//! - `api`: the gRPC handler.
//! - `lookup`: resolves an id or a name to objects.
//! - `catalog`, `cluster`, `domain`, `garbage`, `lock`, `transaction`, `vm`, `replica`: one family of objects each.
//! - `parts`: shared building blocks.
//!
//! Link roles and fact names appear in JSON output, so they are stable values.

mod api;
mod catalog;
mod cluster;
mod domain;
mod garbage;
mod lock;
mod lookup;
mod parts;
mod replica;
mod transaction;
mod vm;

pub(crate) use api::explain;
pub(crate) use api::explain_name;
pub(crate) use lookup::exists;
