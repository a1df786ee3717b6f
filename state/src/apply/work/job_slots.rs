//! Queues the jobs that have no slot, and starts them. A queued job has no attempt, so it has nothing to fence, release
//! or time out, and its worker is chosen when it starts.

use crate::apply::ApplyContext;
use crate::command::SessionRef;
use crate::plan::job_slots;
use crate::plan::scheduler::Choice;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::reply::Reply;
use crate::tables::work::Owner;
use crate::tables::work::QueuedJob;
use crate::tables::work::Work;
use sdm_proto::refusal::Refusal;

/// Whether a job has been chosen for a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    Granted,
    NotGranted,
}

impl State {
    pub(in crate::apply) fn report_job_slots(&mut self, session: SessionRef, max_jobs: u32) -> Result<Reply, Refusal> {
        if let Some(row) = self.workers.get(&self.worker_of(session)?).cloned() {
            self.put_worker(Worker { max_jobs, ..row });
        }
        Ok(Reply::Done)
    }

    /// Whether a job must queue. While others wait it does so even beside a free slot, so that it cannot overtake them.
    pub(super) fn must_queue(&self, owner: Owner, choice: Choice) -> bool {
        let is_contended = self.index.job_slots.has_queued() || choice.workers().any(|worker| self.is_full(worker));
        is_contended && !job_slots::is_urgent(self, owner)
    }

    /// A paused job stays unassigned instead, because it could not use a slot.
    pub(super) fn enqueue(&mut self, owner: Owner, work: Work) {
        if job_slots::is_paused(self, owner) {
            return;
        }
        let queued = job_slots::place_in_queue(self, owner).map(Box::new);
        self.put_work(owner, Work { queued, retry_at_ms: 0, ..work });
    }

    /// Makes a queued job an unassigned one, whose timeout starts now. Returns the place that it had.
    pub(super) fn dequeue(&mut self, owner: Owner) -> Option<Box<QueuedJob>> {
        let mut work = self.work_of(owner).filter(|work| work.queued.is_some())?.clone();
        let queued = work.queued.take();
        work.unassigned_since_ms = self.meta.clock_ms;
        self.put_work(owner, work);
        queued
    }

    /// Fills the slots that this entry has freed.
    pub(in crate::apply) fn start_queued_jobs(&mut self, context: &mut ApplyContext) {
        self.dequeue_jobs_without_worker();
        while let Some(owner) = job_slots::next_to_start(self) {
            let Some(started) = self.dequeue(owner) else { return };
            self.end_turn(&started);
            self.assign_with(context, owner, Slot::Granted);
            // The next job of that queue may need another worker.
            self.dequeue_while_no_worker(self.index.job_slots.head_of(&started));
        }
    }

    /// Puts the queue of a job that has started behind the other queues.
    fn end_turn(&mut self, started: &QueuedJob) {
        let Some(next) = self.index.job_slots.head_of(started) else { return };
        let Some(mut work) = self.work_of(next).cloned() else { return };
        if let Some(queued) = &mut work.queued {
            queued.since_index = self.meta.applied_index;
        }
        self.put_work(next, work);
    }

    /// Such jobs wait for a worker like any other work, and time out.
    fn dequeue_jobs_without_worker(&mut self) {
        let heads: Vec<Owner> = self.index.job_slots.heads().collect();
        for head in heads {
            self.dequeue_while_no_worker(Some(head));
        }
    }

    fn dequeue_while_no_worker(&mut self, mut head: Option<Owner>) {
        while let Some(owner) = head.filter(|owner| self.choose_worker(*owner).is_none()) {
            head = self.dequeue(owner).and_then(|queued| self.index.job_slots.head_of(&queued));
        }
    }
}
