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
    pub(in crate::apply) fn settle_locks(&mut self, turn: &mut ApplyContext) {
        let mut left = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX).max(1);
        let mut passes = Passes::resume(std::mem::take(&mut self.meta.unsettled));
        loop {
            passes.begin(&std::mem::take(&mut turn.released));
            if passes.are_over() || left == 0 {
                break;
            }
            let mut free = passes.next(&self.index.lock_queues, left);
            left -= free.len();
            free.retain(|id| self.locks.get(id).is_some_and(|asked| !self.is_blocked(asked)));
            for id in free {
                let Some(asked) = self.locks.get(&id).filter(|lock| lock.granted.is_none()).cloned() else { continue };
                if !self.is_blocked(&asked) {
                    self.grant_waiting(turn, asked);
                }
            }
        }
        self.meta.unsettled = passes.rest();
    }
}

/// One scan of a resource's wait queue.
struct Pass {
    freed: Modes,
    from: u64,
    again: bool,
}

/// Unfinished scans by resource.
struct Passes(BTreeMap<Resource, Pass>);

impl Passes {
    fn resume(unsettled: Vec<Unsettled>) -> Self {
        let pass = |Unsettled { resource, from, again }| (resource, Pass { freed: Modes::ALL, from, again });
        Self(unsettled.into_iter().map(pass).collect())
    }

    /// Starts scans for released locks. A scan in progress finishes before it restarts; otherwise frequent releases
    /// would starve the end of the queue.
    fn begin(&mut self, released: &[LockSet]) {
        for (resource, mode) in released.iter().flat_map(|lock| &lock.resources) {
            let new = || Pass { freed: Modes::default(), from: 0, again: false };
            let pass = self.0.entry(resource.clone()).or_insert_with(new);
            pass.freed.add(*mode);
            pass.again |= pass.from > 0;
        }
    }

    fn are_over(&self) -> bool {
        self.0.is_empty()
    }

    /// The next waiters to check, by ascending id, at most `most`.
    fn next(&mut self, queues: &LockQueues, most: usize) -> BTreeSet<u64> {
        let look = |(resource, pass): (&Resource, &Pass)| {
            (resource.clone(), queues.unblocked_waiters(resource, pass.freed, pass.from, most.saturating_add(1)))
        };
        let found: Vec<(Resource, BTreeSet<u64>)> = self.0.iter().take(most).map(look).collect();
        let mut ids: BTreeSet<u64> = found.iter().flat_map(|(_, ids)| ids).copied().collect();
        let cut = ids.iter().nth(most).copied();
        if let Some(cut) = cut {
            ids.split_off(&cut);
        }
        for (resource, found) in found {
            let goes_on = cut.filter(|cut| found.last().is_some_and(|last| last >= cut));
            let Some(pass) = self.0.get_mut(&resource) else { continue };
            match goes_on {
                Some(from) => pass.from = from,
                None if pass.again => *pass = Pass { freed: Modes::ALL, from: 0, again: false },
                None => {
                    self.0.remove(&resource);
                }
            }
        }
        ids
    }

    fn rest(self) -> Vec<Unsettled> {
        self.0.into_iter().map(|(resource, Pass { from, again, .. })| Unsettled { resource, from, again }).collect()
    }
}
