//! Keeps the indexes of work up to date.

use crate::index::deadlines;
use crate::state::State;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;

impl State {
    fn waiting_projection(&self, owner: Owner) -> Option<(DomainId, PlacementId)> {
        let Owner::Projection(id) = owner else { return None };
        Some((self.domain_of_placement(id)?, id))
    }

    /// Updates the work indexes when `old` is replaced by `new`.
    pub(crate) fn index_work(&mut self, owner: Owner, old: Option<Work>, new: Option<&Work>) {
        if let Some(new) = new {
            self.emit_work_event(owner, old.as_ref(), new);
        }
        self.index.slots_changed |= self.index.job_slots.replace(owner, old.as_ref(), new);
        if let Some(work) = old {
            for entry in deadlines::of_work(owner, &work, &self.meta.settings) {
                self.index.due.remove(&entry);
            }
            self.index.pending.remove(&owner);
            self.index.leased.remove(&owner);
            for late in &work.late {
                self.index.late_writers.remove(&(late.worker, owner));
            }
            if let Some(waiting) = self.waiting_projection(owner) {
                self.index.waiting_projections.remove(&waiting);
            }
            if let Some(attempt) = work.attempt {
                self.index.attempts.remove(&attempt.token);
                self.index.queue.remove(owner, &attempt);
                if let Owner::Deletion(garbage) = owner {
                    self.index.deleting.remove(&garbage);
                }
                for worker in attempt.workers() {
                    let mut own = self.index.by_worker.remove(&worker).unwrap_or_default();
                    own.remove(&(attempt.token, owner));
                    if !own.is_empty() {
                        self.index.by_worker.insert(worker, own);
                    }
                }
            }
        }
        let Some(work) = new else { return };
        if work.has_lease() {
            self.index.leased.insert(owner);
        }
        for entry in deadlines::of_work(owner, work, &self.meta.settings) {
            self.index.due.insert(entry);
        }
        for late in &work.late {
            self.index.late_writers.insert((late.worker, owner));
        }
        match &work.attempt {
            None if work.queued.is_some() => {}
            None if matches!(owner, Owner::Projection(_)) => {
                if let Some(waiting) = self.waiting_projection(owner) {
                    self.index.waiting_projections.insert(waiting);
                }
            }
            None if !matches!(owner, Owner::Deletion(_)) => {
                self.index.pending.insert(owner);
            }
            None => {}
            Some(attempt) => {
                self.index.attempts.insert(attempt.token, owner);
                self.index.queue.insert(owner, attempt);
                if let Owner::Deletion(garbage) = owner {
                    self.index.deleting.insert(garbage);
                }
                for worker in attempt.workers() {
                    self.index.by_worker.entry(worker).or_default().insert((attempt.token, owner));
                }
            }
        }
    }
}
