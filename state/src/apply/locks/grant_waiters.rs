//! Grants released locks to their waiters. One entry checks a limited number of waiters and stores its position, and
//! the next entry resumes there (a Tick is due at once). So releasing a lock with thousands of waiters does not delay
//! other commands.

use crate::apply::ApplyContext;
use crate::index::lock_queues::LockQueues;
use crate::index::lock_queues::Modes;
use crate::state::State;
use crate::tables::locks::LockSet;
use crate::tables::locks::Resource;
use crate::tables::locks::Unsettled;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

impl State {
    /// Grants locks in request order. A grant can release locks again (a refused or instant transaction), so this loops
    /// until no waiter is left or the entry's budget is used.
    pub(in crate::apply) fn settle_locks(&mut self, context: &mut ApplyContext) {
        let mut budget = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX).max(1);
        let mut scans = Scans::resume(std::mem::take(&mut self.meta.unsettled));
        loop {
            scans.begin(&std::mem::take(&mut context.released));
            if scans.is_empty() || budget == 0 {
                break;
            }
            let mut candidates = scans.next(&self.index.lock_queues, budget);
            budget -= candidates.len();
            candidates.retain(|id| self.locks.get(id).is_some_and(|requested| !self.is_blocked(requested)));
            for id in candidates {
                let Some(requested) = self.locks.get(&id).filter(|lock| lock.granted.is_none()).cloned() else {
                    continue;
                };
                if !self.is_blocked(&requested) {
                    self.grant_waiting(context, requested);
                }
            }
        }
        self.meta.unsettled = scans.into_unsettled();
    }
}

/// One scan of a resource's wait queue.
struct Scan {
    freed: Modes,
    from: u64,
    again: bool,
}

/// Unfinished scans by resource.
struct Scans(BTreeMap<Resource, Scan>);

impl Scans {
    fn resume(unsettled: Vec<Unsettled>) -> Self {
        let scan = |Unsettled { resource, from, again }| (resource, Scan { freed: Modes::ALL, from, again });
        Self(unsettled.into_iter().map(scan).collect())
    }

    /// Starts scans for released locks. A scan in progress finishes before it restarts; otherwise frequent releases
    /// would starve the end of the queue.
    fn begin(&mut self, released: &[LockSet]) {
        for (resource, mode) in released.iter().flat_map(|lock| &lock.resources) {
            let new = || Scan { freed: Modes::default(), from: 0, again: false };
            let scan = self.0.entry(resource.clone()).or_insert_with(new);
            scan.freed.add(*mode);
            scan.again |= scan.from > 0;
        }
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The next waiters to check, by ascending id, at most `limit`.
    fn next(&mut self, queues: &LockQueues, limit: usize) -> BTreeSet<u64> {
        let waiters_of = |(resource, scan): (&Resource, &Scan)| {
            (resource.clone(), queues.unblocked_waiters(resource, scan.freed, scan.from, limit.saturating_add(1)))
        };
        let found: Vec<(Resource, BTreeSet<u64>)> = self.0.iter().take(limit).map(waiters_of).collect();
        let mut ids: BTreeSet<u64> = found.iter().flat_map(|(_, ids)| ids).copied().collect();
        let first_unchecked = ids.iter().nth(limit).copied();
        if let Some(first_unchecked) = first_unchecked {
            ids.split_off(&first_unchecked);
        }
        for (resource, found) in found {
            let resume_from =
                first_unchecked.filter(|first_unchecked| found.last().is_some_and(|last| last >= first_unchecked));
            let Some(scan) = self.0.get_mut(&resource) else { continue };
            match resume_from {
                Some(from) => scan.from = from,
                None if scan.again => *scan = Scan { freed: Modes::ALL, from: 0, again: false },
                None => {
                    self.0.remove(&resource);
                }
            }
        }
        ids
    }

    fn into_unsettled(self) -> Vec<Unsettled> {
        self.0.into_iter().map(|(resource, Scan { from, again, .. })| Unsettled { resource, from, again }).collect()
    }
}
