//! Checks that deriving only the sets of the affected workers gives the same result as deriving all sets.

use crate::assignments::SetTracker;
use crate::assignments::WorkerSet;
use crate::state::State;
use sdm_proto::ids::WorkerId;
use std::collections::BTreeMap;

/// Keeps each worker's set as a member does.
#[derive(Clone, Debug)]
pub struct WorkerSetCheck {
    tracker: SetTracker,
    sets: BTreeMap<WorkerId, WorkerSet>,
}

impl Default for WorkerSetCheck {
    fn default() -> Self {
        Self { tracker: SetTracker::new(&State::default()), sets: BTreeMap::new() }
    }
}

impl WorkerSetCheck {
    /// Moves on to the next state.
    ///
    /// # Errors
    /// Describes the first worker whose set is outdated.
    pub fn advance(&mut self, state: &State) -> Result<(), String> {
        let affected = self.tracker.advance(state);
        for worker in state.workers.values().map(|row| row.identity.id) {
            if affected.contains(worker) {
                self.sets.insert(worker, self.tracker.set_of(worker, true));
            }
            let kept = self.sets.get(&worker);
            let derived = WorkerSet::of(state, worker, true);
            if kept != Some(&derived) {
                let name = state.worker_label(worker);
                return Err(format!("the set of worker {name} is outdated:\n{kept:?}\ninstead of\n{derived:?}"));
            }
        }
        Ok(())
    }
}
