//! The members' applied states, seen from outside the simulated hosts: looking at them sends nothing and changes no run.
//! What must hold of them is for `observer` and `deletions`.

use sdm_coordinator::Core;
use sdm_raft_store::StateView;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// What members have applied. Whoever handed out an order is among them, dead or alive (of a newcomer that does not serve
/// yet: its leader), so the newest of these states knows why the order was given.
#[derive(Debug, Default)]
pub struct AppliedStates(Mutex<Members>);

#[derive(Debug, Default)]
struct Members {
    /// With the index of the state that was taken last.
    serving: BTreeMap<String, (Core, Option<u64>)>,
    /// The newest state of those that have ended.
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

/// Lives as long as a member's process, of which nothing but its last state is kept afterwards.
pub struct Process<'a> {
    states: &'a AppliedStates,
    name: &'a str,
}

impl Process<'_> {
    /// From now on its state counts.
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

    /// The process of this member begins.
    pub fn process<'a>(&'a self, name: &'a str) -> Process<'a> {
        Process { states: self, name }
    }

    /// The state with the highest index that any member has had.
    pub fn newest(&self) -> Option<Arc<StateView>> {
        self.members().newest()
    }

    /// By member, the states that are at another index than when this was asked last.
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
