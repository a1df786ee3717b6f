//! The jobs that hold each worker's slots, and the queues of the jobs that wait for one.

use crate::index::attempt_queue::remove_from;
use crate::tables::work::JobGroup;
use crate::tables::work::Owner;
use crate::tables::work::QueuedJob;
use crate::tables::work::Work;
use sdm_proto::ids::WorkerId;

/// The jobs of one queue can run on the same workers, so only the oldest of them is considered for a slot.
type QueueKey = (JobGroup, Option<WorkerId>, bool);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct JobSlots {
    holders: imbl::OrdMap<WorkerId, imbl::OrdSet<Owner>>,
    queues: imbl::OrdMap<QueueKey, imbl::OrdSet<(u64, Owner)>>,
}

fn key_of(queued: &QueuedJob) -> QueueKey {
    (queued.group.clone(), queued.worker, queued.is_retry)
}

/// The workers at which the work holds a slot.
fn held_at(work: &Work) -> impl Iterator<Item = WorkerId> {
    work.attempt.iter().filter(|attempt| attempt.holds_slot).flat_map(|attempt| attempt.workers())
}

impl JobSlots {
    /// Updates the index when `old` is replaced by `new`. Returns whether the work has another slot or place now.
    pub(crate) fn replace(&mut self, owner: Owner, old: Option<&Work>, new: Option<&Work>) -> bool {
        let old_workers = || old.into_iter().flat_map(held_at);
        let new_workers = || new.into_iter().flat_map(held_at);
        let old_place = old.and_then(|work| work.queued.as_deref());
        let new_place = new.and_then(|work| work.queued.as_deref());
        if old_place == new_place && old_workers().eq(new_workers()) {
            return false;
        }
        for worker in old_workers() {
            remove_from(&mut self.holders, worker, &owner);
        }
        for worker in new_workers() {
            self.holders.entry(worker).or_default().insert(owner);
        }
        if let Some(queued) = old_place {
            remove_from(&mut self.queues, key_of(queued), &(queued.job, owner));
        }
        if let Some(queued) = new_place {
            self.queues.entry(key_of(queued)).or_default().insert((queued.job, owner));
        }
        true
    }

    pub(crate) fn holders(&self, worker: WorkerId) -> impl Iterator<Item = Owner> + '_ {
        self.holders.get(&worker).into_iter().flatten().copied()
    }

    pub(crate) fn held(&self, worker: WorkerId) -> usize {
        self.holders.get(&worker).map_or(0, imbl::OrdSet::len)
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.queues.is_empty()
    }

    /// The oldest job of each queue.
    pub(crate) fn heads(&self) -> impl Iterator<Item = Owner> + '_ {
        self.queues.values().filter_map(|queue| Some(queue.get_min()?.1))
    }

    /// The oldest job of the queue that has, or had, this job.
    pub(crate) fn head_of(&self, queued: &QueuedJob) -> Option<Owner> {
        Some(self.queues.get(&key_of(queued))?.get_min()?.1)
    }
}
