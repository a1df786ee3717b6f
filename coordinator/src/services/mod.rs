//! The gRPC services of a member, one file or directory per service.
//!
//! The handler of `DiskService.ResizeDisk` is the function `disk::resize_disk`, and `build.rs` generates its route. A
//! handler takes [`Core`] or [`Context`] and the request. It returns the response, a stream of responses, or a
//! `MutationResult` if the response has only a transaction and a plan.
//!
//! - `disk`, `snapshot`, `template`, `volume`, `attachment`, `domain`: the storage catalog.
//! - `replica`: backups of disks.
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
pub(crate) mod replica;
pub(crate) mod settings;
pub(crate) mod snapshot;
pub(crate) mod template;
pub(crate) mod transaction;
pub(crate) mod vm;
pub(crate) mod volume;
pub(crate) mod worker;

use crate::consensus::core::Core;
use crate::request::progress::ProgressReader;
use std::ops::Deref;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// What the handlers of the public services share.
pub(crate) struct Context {
    core: Core,
    progress: ProgressReader,
    backup_slots: Arc<Semaphore>,
}

impl Context {
    pub(crate) fn new(core: &Core) -> Self {
        Self {
            core: core.clone(),
            progress: ProgressReader::new(core.clone()),
            backup_slots: Arc::new(Semaphore::new(backup::BACKUPS_MAX)),
        }
    }
}

/// Lets a handler that needs nothing else take `&Core`.
impl Deref for Context {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}
