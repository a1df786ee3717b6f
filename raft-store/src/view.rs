//! Publishes the applied state as an immutable view behind one pointer. Readers can keep a view without blocking
//! `apply`.

use crate::types::LogEntry;
use crate::types::LogId;
use crate::types::Payload;
use crate::types::StoredMembership;
use arc_swap::ArcSwap;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::Touched;
use sdm_state::invariants;
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::sync::Notify;
use tokio::sync::oneshot;
use tokio::sync::watch;

/// Entries between full state checks in debug builds. A full check rebuilds the state from its rows, which is slow for
/// large states. The state crate's tests run it after every entry.
const WHOLE_CHECK_INTERVAL: u64 = 32;

/// Below this index the state is small, so every entry gets a full check.
const SMALL_STATE: u64 = 64;

/// The state after one entry.
#[derive(Clone, Debug, Default)]
pub struct StateView {
    /// The last entry that is in the state, membership changes and empty entries included.
    pub applied: Option<LogId>,
    pub state: State,
    /// The membership as of that entry.
    pub membership: StoredMembership,
}

impl StateView {
    /// Index of the last applied entry.
    pub fn applied_index(&self) -> Option<u64> {
        self.applied.map(|applied| applied.index)
    }

    /// Applies the next log entry.
    pub(crate) fn apply(&mut self, entry: LogEntry) -> Reply {
        let reply = match entry.payload {
            Payload::Blank => Reply::Done,
            Payload::Normal(command) => self.state.apply(entry.log_id.index, &command),
            Payload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Reply::Done
            }
        };
        self.applied = Some(entry.log_id);
        self.check_invariants();
        reply
    }

    /// In debug builds, panics at the entry that breaks an invariant. Wrong indexes are detected at the next full
    /// check.
    fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let index = self.applied_index().unwrap_or_default();
        let is_whole_turn = index < SMALL_STATE || index.is_multiple_of(WHOLE_CHECK_INTERVAL);
        let check = if is_whole_turn { invariants::check } else { invariants::check_rules };
        if let Err(broken) = check(&self.state) {
            panic!("the state breaks its invariants after entry {:?}: {broken:?}", self.applied);
        }
    }
}

#[derive(Debug)]
struct Shared {
    view: ArcSwap<StateView>,
    applied: watch::Sender<Option<u64>>,
    waits: Mutex<Waits>,
}

/// Waiters for a specific entry or row. A new view wakes only the affected ones.
#[derive(Debug, Default)]
struct Waits {
    by_index: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
    by_row: HashMap<Touched, Vec<(u64, Arc<Notify>)>>,
    /// Number of the last row watch.
    number: u64,
}

/// A handle on the newest view. Clones share it.
#[derive(Clone, Debug)]
pub struct ViewHandle(Arc<Shared>);

impl ViewHandle {
    pub(crate) fn new(view: StateView) -> Self {
        let applied = watch::Sender::new(view.applied_index());
        ViewHandle(Arc::new(Shared { view: ArcSwap::from_pointee(view), applied, waits: Mutex::default() }))
    }

    fn waits(&self) -> MutexGuard<'_, Waits> {
        self.0.waits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest view.
    pub fn load(&self) -> Arc<StateView> {
        self.0.view.load_full()
    }

    /// Watches the applied index. After a change, `load` returns a view that is at least as new. To wait for one entry
    /// or row, use `wait_applied` or `watch_row`.
    pub fn changes(&self) -> watch::Receiver<Option<u64>> {
        self.0.applied.subscribe()
    }

    /// Waits, without a timeout, for a view that includes this entry.
    pub async fn wait_applied(&self, index: u64) -> Arc<StateView> {
        let (wake, woken) = oneshot::channel();
        {
            // Check under the lock, so that any later publication sees this waiter.
            let mut waits = self.waits();
            let view = self.load();
            if view.applied_index().is_some_and(|at| at >= index) {
                return view;
            }
            waits.by_index.entry(index).or_default().push(wake);
        }
        // The sender lives in `self`: the wait cannot fail.
        let _ = woken.await;
        self.load()
    }

    /// Watches future changes of one row.
    pub fn watch_row(&self, row: Touched) -> RowWatch {
        let wake = Arc::new(Notify::new());
        let mut waits = self.waits();
        waits.number += 1;
        let number = waits.number;
        waits.by_row.entry(row).or_default().push((number, wake.clone()));
        RowWatch { view: self.clone(), row, number, wake }
    }

    /// Publishes a view and wakes the waiters for its entries and touched rows.
    pub(crate) fn publish(&self, view: StateView, touched: impl IntoIterator<Item = Touched>) {
        self.replace(view, |rows| {
            if !rows.is_empty() {
                for (_, wake) in touched.into_iter().filter_map(|row| rows.get(&row)).flatten() {
                    wake.notify_one();
                }
            }
        });
    }

    /// Publishes a view that replaces the whole state, so any row may have changed.
    pub(crate) fn publish_replacement(&self, view: StateView) {
        self.replace(view, |rows| {
            for (_, wake) in rows.values().flatten() {
                wake.notify_one();
            }
        });
    }

    fn replace(&self, view: StateView, wake_rows: impl FnOnce(&HashMap<Touched, Vec<(u64, Arc<Notify>)>>)) {
        let applied = view.applied_index();
        self.0.view.store(Arc::new(view));
        self.0.applied.send_replace(applied);
        let mut waits = self.waits();
        wake_rows(&waits.by_row);
        let later = waits.by_index.split_off(&applied.map_or(0, |at| at.saturating_add(1)));
        let over = std::mem::replace(&mut waits.by_index, later);
        drop(waits);
        for wake in over.into_values().flatten() {
            // The waiter may have been dropped.
            let _ = wake.send(());
        }
    }
}

/// Signals changes of one row. A change between two waits is reported by the second.
#[derive(Debug)]
pub struct RowWatch {
    view: ViewHandle,
    row: Touched,
    number: u64,
    wake: Arc<Notify>,
}

impl RowWatch {
    /// Waits until the row may have changed; `load` then includes the change. Several changes may be reported as one.
    pub async fn changed(&mut self) {
        self.wake.notified().await;
    }
}

impl Drop for RowWatch {
    fn drop(&mut self) {
        let mut waits = self.view.waits();
        let Some(all) = waits.by_row.get_mut(&self.row) else { return };
        all.retain(|(number, _)| *number != self.number);
        if all.is_empty() {
            waits.by_row.remove(&self.row);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;
    use futures_util::FutureExt;

    fn view(index: u64) -> StateView {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        StateView { applied: Some(LogId { leader_id, index }), ..StateView::default() }
    }

    #[test]
    fn wait_for_entry_returns_view_containing_it() {
        let handle = ViewHandle::new(view(3));
        assert!(handle.wait_applied(3).now_or_never().is_some());
        let mut waiting = Box::pin(handle.wait_applied(5));
        assert!(waiting.as_mut().now_or_never().is_none());
        handle.publish(view(4), []);
        assert!(waiting.as_mut().now_or_never().is_none());
        handle.publish(view(6), []);
        let found = waiting.now_or_never().expect("the entry is there");
        assert_eq!(found.applied_index(), Some(6));
        assert!(handle.waits().by_index.is_empty());
    }

    #[test]
    fn row_change_wakes_only_its_watchers() {
        let handle = ViewHandle::new(view(1));
        let mut first = handle.watch_row(Touched::Lock(7));
        let mut second = handle.watch_row(Touched::Lock(7));
        let mut other = handle.watch_row(Touched::Lock(8));
        handle.publish(view(2), [Touched::Lock(7)]);
        assert!(first.changed().now_or_never().is_some());
        assert!(second.changed().now_or_never().is_some());
        assert!(other.changed().now_or_never().is_none());
        assert!(first.changed().now_or_never().is_none(), "one change is notified once");
        handle.publish_replacement(view(9));
        assert!(other.changed().now_or_never().is_some(), "an installed snapshot may have changed any row");
        drop((first, second, other));
        assert!(handle.waits().by_row.is_empty());
    }
}
