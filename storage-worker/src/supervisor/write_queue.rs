//! Serializes the attempts on this host that change the same published files in place. A later attempt starts only when
//! the earlier one can no longer write, so its success also proves that the earlier one is over.
//!
//! The release of an attempt's extents queues behind that attempt in the same way.
//!
//! This holds across a worker restart: an attempt first waits, without a timeout, for the predecessor's processes on
//! the same paths.

use crate::data_dir::LeftoverProcesses;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::Order;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::sync::OwnedMutexGuard;
use tokio::sync::watch;
use uuid::Uuid;

/// What one attempt at a time changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriteTarget {
    /// Without a placement: the domain's own files, or the metadata on its LUNs.
    Files { domain: Uuid, placement: Option<Uuid> },
    /// The extents that an attempt was told. It holds them for as long as it has a process or can start one.
    Attempt(Token),
}

impl WriteTarget {
    /// The files of a placement, published or not.
    pub(super) fn placement(domain: Uuid, placement: Uuid) -> Self {
        Self::Files { domain, placement: Some(placement) }
    }

    /// The files that the order changes in place; `None` if it only creates, reads or deletes files.
    pub(super) fn of(order: &Order) -> Option<Self> {
        let placement = match order {
            Order::ResizeVolume(order) => Some(order.placement),
            Order::SealVolume(order) => Some(order.allocation.volume),
            Order::MergeInPlace(order) => Some(order.placement),
            Order::CommitLayer(order) if order.is_in_place() => Some(order.at.placement),
            Order::ProjectPlacement(order) => Some(order.placement),
            // It writes into a volume of the placement that it is built from, or marks that placement as outdated.
            Order::BuildChain(order) if order.rebase.is_some() || order.repair.is_some() || order.drops_leaf() => {
                order.source.as_ref().map(|source| source.at.placement)
            }
            // A block job must not hold up the placement's `.meta` files, so it is queued under the disk's id.
            Order::Live(order) => match (order.action, order.disks.first()?) {
                (LiveAction::Stop, _) => return None,
                (LiveAction::Grow, disk) => Some(disk.old.placement),
                (_, disk) => Some(disk.disk),
            },
            Order::RenameDomain(_)
            | Order::DetachDomain(_)
            | Order::WriteCatalog(_)
            | Order::AttachDomain(_)
            | Order::AdoptImages(_)
            | Order::AttachLuns(_)
            | Order::RestoreGroup(_)
            | Order::CreateBlockDomain(_)
            | Order::RepairDomain(_)
            | Order::ReduceDomain(_)
            | Order::AcceptLuns(_)
            | Order::ExtendDomain(_) => None,
            Order::InitLeases(_) | Order::DeleteDomain(_) | Order::FormatDomain(_)
                if order.domain().location.is_block() =>
            {
                None
            }
            _ => return None,
        };
        Some(Self::Files { domain: order.domain().domain, placement })
    }
}

type Queues = BTreeMap<WriteTarget, Arc<tokio::sync::Mutex<()>>>;

/// Clones share the same queues.
#[derive(Debug, Clone)]
pub(crate) struct WriteQueue {
    queues: Arc<Mutex<Queues>>,
    predecessor: watch::Receiver<LeftoverProcesses>,
}

/// The right to change a target, until this is dropped.
#[derive(Debug)]
pub(super) struct WritePermit {
    write_queue: WriteQueue,
    place: WriteTarget,
    guard: Option<OwnedMutexGuard<()>>,
}

impl WriteQueue {
    /// `predecessor` reports the leftover processes of earlier workers in this data directory.
    pub(crate) fn new(predecessor: watch::Receiver<LeftoverProcesses>) -> Self {
        Self { queues: Arc::default(), predecessor }
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the permit. `paths` are the paths that the order touches.
    pub(super) async fn take(&self, place: WriteTarget, paths: &[PathBuf]) -> WritePermit {
        let is_free = |remains: &LeftoverProcesses| !paths.iter().any(|path| remains.may_touch(path));
        if self.predecessor.clone().wait_for(is_free).await.is_err() {
            // The worker is shutting down.
            std::future::pending::<()>().await;
        }
        let queue = Arc::clone(self.queues().entry(place).or_default());
        WritePermit { write_queue: self.clone(), place, guard: Some(queue.lock_owned().await) }
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        self.guard = None;
        let mut queues = self.write_queue.queues();
        if queues.get(&self.place).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            queues.remove(&self.place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(placement: u128) -> WriteTarget {
        WriteTarget::placement(Uuid::nil(), Uuid::from_u128(placement))
    }

    #[tokio::test]
    async fn writes_to_the_same_files_are_serialized() {
        let (_left, predecessor) = watch::channel(LeftoverProcesses::default());
        let write_queue = WriteQueue::new(predecessor);
        let first = write_queue.take(place(1), &[]).await;
        let mut second = Box::pin(write_queue.take(place(1), &[]));
        assert!(futures_util::poll!(&mut second).is_pending());
        drop(write_queue.take(place(2), &[]).await);
        drop(first);
        drop(second.await);
        assert!(write_queue.queues().is_empty(), "nothing is kept of those who had their turn");
    }

    #[tokio::test]
    async fn in_place_writes_wait_for_the_predecessor() {
        let hung = PathBuf::from("/mnt/nfs1");
        let remains = LeftoverProcesses { groups: 1, paths: [hung.clone()].into(), anywhere: false };
        let (left, predecessor) = watch::channel(remains);
        let write_queue = WriteQueue::new(predecessor);
        let paths = [PathBuf::from("/mnt/nfs2"), hung];
        let mut first = Box::pin(write_queue.take(place(1), &paths));
        assert!(futures_util::poll!(&mut first).is_pending());
        drop(write_queue.take(place(2), &paths[..1]).await);
        left.send_replace(LeftoverProcesses::default());
        first.await;
    }
}
