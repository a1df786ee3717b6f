//! Records the rows that an entry changes.

use crate::index::changed_rows::Touched;
use crate::state::State;
use sdm_proto::ids::TxnId;

impl State {
    /// Takes the rows that the last entry changed. A row may appear more than once.
    pub fn take_touched(&mut self) -> Vec<Touched> {
        self.index.extents.changed_disks.clear();
        self.index.extents.changed_reserves.clear();
        std::mem::take(&mut self.index.touched)
    }

    pub(crate) fn touch(&mut self, row: Touched) {
        self.index.touched.push(row);
    }

    /// A task shows the progress of its step, so it changes too.
    pub(crate) fn touch_txn(&mut self, id: TxnId) {
        self.touch(Touched::Txn(id));
        if let Some(task) = self.txns.get(&id).and_then(|txn| txn.task_id) {
            self.touch(Touched::Txn(task));
        }
        let replica = self.index.replica_steps.get(&id).and_then(|name| self.replicas.get(name));
        if let Some(task) = replica.and_then(|replica| replica.task.as_ref()) {
            self.touch(Touched::Txn(task.id));
        }
    }

    /// Call before a lock set changes. `held` is its new status, or `None` if it is removed.
    pub(crate) fn touch_lock(&mut self, id: u64, held: Option<bool>) {
        let before = self.locks.get(&id).is_some_and(|lock| lock.granted.is_some());
        let after = held == Some(true);
        self.index.locks_held = self.index.locks_held + usize::from(after) - usize::from(before);
        if before != after || held.is_none() {
            self.touch(Touched::Lock(id));
        }
    }
}
