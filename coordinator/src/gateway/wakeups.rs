//! Wakes the connections whose workers are affected by new entries, and no others.

use crate::background::certificates::revocations_version;
use crate::consensus::core::Core;
use sdm_proto::ids::WorkerId;
use sdm_state::State;
use sdm_state::assignments::Affected;
use sdm_state::assignments::SetTracker;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::sync::watch;

/// After more entries than this, the member has probably installed a snapshot. The two states then share no memory, and
/// comparing them would take longer than deriving all sets.
const COMPARED_ENTRIES_MAX: u64 = 1_000;

/// Clones share the tracker.
#[derive(Clone)]
pub(super) struct Wakeups {
    core: Core,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    tracker: SetTracker,
    /// A worker can have two connections, while its old one has not been noticed to be broken.
    workers: BTreeMap<WorkerId, watch::Sender<()>>,
}

impl Wakeups {
    pub(super) fn new(core: Core) -> Self {
        let shared = Shared { tracker: SetTracker::new(&core.view().state), workers: BTreeMap::new() };
        Self { core, shared: Arc::new(Mutex::new(shared)) }
    }

    /// Follows the log until the member shuts down.
    pub(super) async fn run(self) {
        let mut applied = self.core.watch();
        loop {
            drop(self.catch_up());
            tokio::select! {
                Ok(()) = applied.changed() => {}
                () = self.core.closing().cancelled() => return,
            }
        }
    }

    /// Signals each later change of the worker's set or session, of the members and of the certificates.
    pub(super) fn subscribe(&self, worker: WorkerId) -> watch::Receiver<()> {
        let mut shared = self.catch_up();
        shared.workers.retain(|_, sender| !sender.is_closed());
        shared.workers.entry(worker).or_default().subscribe()
    }

    /// The tracker of the latest view. The wake-ups for that view have been sent.
    pub(super) fn latest(&self) -> SetTracker {
        self.catch_up().tracker.clone()
    }

    fn catch_up(&self) -> MutexGuard<'_, Shared> {
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        let state = &self.core.view().state;
        let entries = state.applied_index().saturating_sub(shared.tracker.state().applied_index());
        if entries == 0 {
            return shared;
        }
        let affected = if entries > COMPARED_ENTRIES_MAX {
            let old = std::mem::replace(&mut shared.tracker, SetTracker::new(state));
            // Dropping the last reference to a large state is slow.
            self.core.spawn_query(async move { drop(old) });
            Affected::All
        } else {
            let is_same_cluster = has_same_members_and_certificates(shared.tracker.state(), state);
            let affected = shared.tracker.advance(state);
            if is_same_cluster { affected } else { Affected::All }
        };
        shared.wake(&affected);
        shared
    }
}

impl Shared {
    fn wake(&self, affected: &Affected) {
        let senders: Vec<_> = match affected {
            Affected::All => self.workers.values().collect(),
            Affected::Only(workers) => workers.iter().filter_map(|worker| self.workers.get(worker)).collect(),
        };
        for sender in senders {
            sender.send_replace(());
        }
    }
}

fn has_same_members_and_certificates(before: &State, after: &State) -> bool {
    before.members.sum(false) == after.members.sum(false) && revocations_version(before) == revocations_version(after)
}
