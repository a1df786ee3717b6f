//! Whether a deletion was right, in the step in which it takes a folder away: nothing that is visible, restorable, held or
//! being made under a lock may go. It looks into the members' applied states and asks nobody, so it changes no run. That
//! a worker does what its order says, and no more, is for `fencing`.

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
    serving: BTreeMap<String, Core>,
    /// The newest state of those that have ended.
    ended: Option<Arc<StateView>>,
}

impl Members {
    fn newest(&self) -> Option<Arc<StateView>> {
        self.serving.values().map(Core::view).chain(self.ended.clone()).max_by_key(|view| view.applied_index())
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
        self.states.members().serving.insert(self.name.to_owned(), core);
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

    /// Why this folder beneath `images/` must not be deleted; None when nothing speaks against it.
    pub fn why_needed(&self, folder: &str) -> Option<String> {
        let view = self.members().newest()?;
        let state = &view.state;
        if let Some(disk) = state.disks.values().find(|disk| disk.placement.to_string() == folder) {
            return Some(format!("disk {} lies in it", disk.name));
        }
        for garbage in state.garbage.values().filter(|row| row.placement.is_some_and(|id| id.to_string() == folder)) {
            if garbage.held.is_some() {
                return Some(format!("garbage {} is held", garbage.id));
            }
            if let Some(trash) = garbage.trash.as_ref().filter(|_| !garbage.is_doomed()) {
                return Some(format!("disk {} can be restored from it", trash.disk.name));
            }
        }
        let cluster = state.cluster_id();
        let steps = state.txns.values().filter_map(|txn| txn.step.as_ref());
        let work = steps.chain(state.jobs.values().map(|job| &job.work));
        work.filter_map(|work| Some(work.attempt.as_ref()?.token))
            .find(|token| token.dot_name(cluster) == folder || token.placement(cluster).to_string() == folder)
            .map(|token| format!("attempt {token} still makes it"))
    }
}
