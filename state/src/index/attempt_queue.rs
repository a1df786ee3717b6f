//! The attempts that wait for room at their workers, oldest first.

use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;

/// Attempts that need the same room. If the oldest of them cannot be sent, none can.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    pub worker: WorkerId,
    pub source_worker: Option<WorkerId>,
    pub is_job: bool,
}

impl Lane {
    pub(crate) fn of(owner: Owner, attempt: &Attempt) -> Self {
        Self { worker: attempt.worker, source_worker: attempt.source_worker, is_job: matches!(owner, Owner::Job(_)) }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct AttemptQueue {
    lanes: imbl::OrdMap<Lane, imbl::OrdSet<(Token, Owner)>>,
    by_worker: imbl::OrdMap<WorkerId, imbl::OrdSet<Token>>,
}

pub(super) fn remove_from<K: Ord + Clone, V: Ord + Clone>(
    sets: &mut imbl::OrdMap<K, imbl::OrdSet<V>>,
    key: K,
    value: &V,
) {
    let mut set = sets.remove(&key).unwrap_or_default();
    set.remove(value);
    if !set.is_empty() {
        sets.insert(key, set);
    }
}

impl AttemptQueue {
    pub(crate) fn insert(&mut self, owner: Owner, attempt: &Attempt) {
        if attempt.queued {
            self.lanes.entry(Lane::of(owner, attempt)).or_default().insert((attempt.token, owner));
            for worker in attempt.workers() {
                self.by_worker.entry(worker).or_default().insert(attempt.token);
            }
        }
    }

    pub(crate) fn remove(&mut self, owner: Owner, attempt: &Attempt) {
        if attempt.queued {
            remove_from(&mut self.lanes, Lane::of(owner, attempt), &(attempt.token, owner));
            for worker in attempt.workers() {
                remove_from(&mut self.by_worker, worker, &attempt.token);
            }
        }
    }

    /// The number of a worker's queued attempts, including those whose source it would serve.
    pub(crate) fn len_at(&self, worker: WorkerId) -> usize {
        self.by_worker.get(&worker).map_or(0, imbl::OrdSet::len)
    }

    /// Each lane with its oldest attempt.
    pub(crate) fn heads(&self) -> impl Iterator<Item = (&Lane, (Token, Owner))> {
        self.lanes.iter().filter_map(|(lane, queued)| Some((lane, *queued.get_min()?)))
    }
}
