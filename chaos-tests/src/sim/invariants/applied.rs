//! Direct access to the members' applied states, for the checks. Reading them sends no messages and so does not
//! affect the run.

use sdm_coordinator::Core;
use sdm_raft_store::StateView;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// The applied states of running and dead members. They include the member that issued any given order (or its leader,
/// if it does not serve yet), so the newest state always explains that order.
#[derive(Debug, Default)]
pub struct AppliedStates(Mutex<Members>);

#[derive(Debug, Default)]
struct Members {
    /// Each core, with the index that `take_new` last returned for it.
    serving: BTreeMap<String, (Core, Option<u64>)>,
    /// The newest state among members that have exited.
    ended: Option<Arc<StateView>>,
}

impl Members {
    fn newest(&self) -> Option<Arc<StateView>> {
        self.serving
            .values()
            .map(|(core, _)| core.view())
            .chain(self.ended.clone())
            .max_by_key(|view| view.applied_index())
    }
}

/// Lives as long as a member's process, and keeps its last state when dropped.
pub struct Process<'a> {
    states: &'a AppliedStates,
    name: &'a str,
}

impl Process<'_> {
    pub fn serves(&self, core: Core) {
        self.states.members().serving.insert(self.name.to_owned(), (core, None));
    }
}

impl Drop for Process<'_> {
    fn drop(&mut self) {
        let mut members = self.states.members();
        members.ended = members.newest();
        members.serving.remove(self.name);
    }
}

impl AppliedStates {
    fn members(&self) -> MutexGuard<'_, Members> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn process<'a>(&'a self, name: &'a str) -> Process<'a> {
        Process { states: self, name }
    }

    /// Drops the states of a cluster that is lost.
    pub fn forget(&self) {
        *self.members() = Members::default();
    }

    /// The state with the highest index that any member has applied.
    pub fn newest(&self) -> Option<Arc<StateView>> {
        self.members().newest()
    }

    /// The states whose index has changed since the last call, by member.
    pub fn take_new(&self) -> Vec<(String, Arc<StateView>)> {
        let mut new = Vec::new();
        for (name, (core, taken)) in &mut self.members().serving {
            let view = core.view();
            if std::mem::replace(taken, view.applied_index()) != view.applied_index() {
                new.push((name.clone(), view));
            }
        }
        new
    }
}
