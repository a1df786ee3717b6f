//! The gRPC services of a member, one file or directory per service.
//!
//! - `disk`, `snapshot`, `template`, `volume`, `attachment`, `domain`: the storage catalog.
//! - `vm`: running virtual machines.
//! - `transaction`, `job`, `lock`, `gc`: work in progress, locks and garbage collection.
//! - `cluster`, `settings`, `worker`, `certificate`, `backup`: cluster administration.
//! - `event`, `explain`: diagnosis.
//! - `member`: the internal service that members call on each other.

pub(crate) mod attachment;
pub(crate) mod backup;
pub(crate) mod certificate;
pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod domain;
pub(crate) mod event;
pub(crate) mod explain;
pub(crate) mod gc;
pub(crate) mod job;
pub(crate) mod lock;
pub(crate) mod member;
pub(crate) mod settings;
pub(crate) mod snapshot;
pub(crate) mod template;
pub(crate) mod transaction;
pub(crate) mod vm;
pub(crate) mod volume;
pub(crate) mod worker;
