//! `LockService`: client sessions, their locks, and lock administration.
//!
//! - `api`: the handlers of single calls that acquire, release and list locks.
//! - `session`: opens, renews and closes sessions.
//! - `acquire`: acquires and releases lock sets; `stream` does the same for many calls on one stream.
//! - `request`: validates request fields; `catalog` resolves disk and domain names.
//! - `admin`: shows, releases and breaks a lock for an operator.
//! - `watch`: streams the changes of one lock set.

mod acquire;
mod admin;
mod api;
mod catalog;
mod request;
mod session;
mod stream;
mod watch;

pub(crate) use admin::*;
pub(crate) use api::*;
pub(in crate::services) use catalog::resource;
pub(crate) use session::*;
pub(crate) use stream::lock;
pub(crate) use watch::watch_lock;
