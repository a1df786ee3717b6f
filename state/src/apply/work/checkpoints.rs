//! Keeps the files of a failed copy, so that the next attempt on the same worker can resume it (docs/adr/0024).

use crate::apply::ApplyContext;
use crate::job_control::job_of;
use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::work::Attempt;
use crate::tables::work::Checkpoint;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;

/// How long the files are kept if the job neither resumes nor ends.
const KEPT_MS: u64 = 7 * 24 * 3_600_000;

/// A job waits for its worker as long as starting over would take, within these bounds. A restart takes seconds, and a
/// reboot minutes.
const WAIT_MIN_MS: u64 = 10_000;
const WAIT_MAX_MS: u64 = 300_000;

/// After this many attempts without progress, the worker may be the cause, so the job no longer waits for it.
const FRUITLESS_ATTEMPTS_MAX: u32 = 3;

impl State {
    /// Stores a checkpoint of the open attempt. One without a resume point shows that no earlier files are needed.
    pub(in crate::apply) fn record_checkpoint(&mut self, owner: Owner, attempt: &Attempt, resume_point: &[u8]) {
        if self.checkpoint_of(owner).is_some_and(|checkpoint| checkpoint.token != attempt.token) {
            self.drop_checkpoint(owner);
        }
        if resume_point.is_empty() || self.meta.feature_level < LEVEL_8 || !matches!(owner, Owner::Job(_)) {
            return;
        }
        let Some((work, worker)) = self.work_of(owner).zip(self.workers.get(&attempt.worker)) else { return };
        let checkpoint = Checkpoint {
            token: attempt.token,
            worker: attempt.worker,
            machine_id: worker.identity.machine_id.clone(),
            durable_bytes: attempt.checkpoint_bytes,
            resume_point: resume_point.to_vec(),
            taken_ms: self.meta.clock_ms,
            awaited_until_ms: 0,
            allocated_bytes: attempt.allocated_bytes,
        };
        self.put_work(owner, Work { checkpoint: Some(Box::new(checkpoint)), ..work.clone() });
    }

    /// Keeps the files of an attempt that was closed just now, and reserves the job for its worker.
    pub(in crate::apply) fn keep_checkpoint(&mut self, owner: Owner, failed: &Attempt, reason: Option<Reason>) {
        if reason == Some(Reason::ResumeFailed) {
            return self.drop_checkpoint(owner);
        }
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        let Some(mut checkpoint) = work.checkpoint.take() else { return };
        let now = self.meta.clock_ms;
        if checkpoint.token == failed.token {
            self.set_files_due(failed.token, now.saturating_add(KEPT_MS));
            work.advances += u64::from(failed.checkpoint_bytes > work.furthest_bytes);
            work.furthest_bytes = work.furthest_bytes.max(failed.checkpoint_bytes);
        }
        let began_ms = self.owning_txn(owner).map_or(now, |txn| txn.began_ms);
        let wait_ms = checkpoint.taken_ms.saturating_sub(began_ms).clamp(WAIT_MIN_MS, WAIT_MAX_MS);
        let waits = reason != Some(Reason::Stalled) && work.counted_attempts() < FRUITLESS_ATTEMPTS_MAX;
        // The job must have time left to find another worker.
        let wait_ms = wait_ms.min(self.meta.settings.unassigned_max_ms / 2);
        checkpoint.awaited_until_ms = if waits { now.saturating_add(wait_ms) } else { 0 };
        self.put_work(owner, Work { checkpoint: Some(checkpoint), ..work });
    }

    /// Gives the job to another worker. The wait goes on if none can take it, or if the job is paused.
    pub(in crate::apply) fn end_wait_for_worker(&mut self, context: &mut ApplyContext, owner: Owner) {
        self.await_worker_until(owner, 0);
        if job_of(self, owner).is_some_and(|txn| txn.paused) || !self.assign(context, owner) {
            self.await_worker_until(owner, self.meta.clock_ms.saturating_add(WAIT_MIN_MS));
        }
    }

    pub(in crate::apply) fn await_worker_until(&mut self, owner: Owner, until_ms: u64) {
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        let Some(checkpoint) = &mut work.checkpoint else { return };
        checkpoint.awaited_until_ms = until_ms;
        self.put_work(owner, work);
    }

    /// Drops the checkpoint if the next attempt goes to a worker that cannot resume from it.
    pub(in crate::apply) fn drop_unusable_checkpoint(&mut self, owner: Owner) {
        let unassigned = self.work_of(owner).filter(|work| work.attempt.is_none());
        let Some(checkpoint) = unassigned.and_then(|work| work.checkpoint.as_ref()) else { return };
        let Some(worker) = self.choose_worker(owner).and_then(|choice| self.workers.get(&choice.worker)) else {
            return;
        };
        if worker.identity.id != checkpoint.worker || worker.identity.machine_id != checkpoint.machine_id {
            self.drop_checkpoint(owner);
        }
    }

    fn checkpoint_of(&self, owner: Owner) -> Option<&Checkpoint> {
        self.work_of(owner)?.checkpoint.as_deref()
    }

    /// Forgets the checkpoint, and lets the collector delete the files of its attempt if that is closed.
    pub(in crate::apply) fn drop_checkpoint(&mut self, owner: Owner) {
        let Some(token) = self.checkpoint_of(owner).map(|checkpoint| checkpoint.token) else { return };
        self.set_files_due(token, self.meta.clock_ms);
        if let Some(work) = self.work_of(owner) {
            self.put_work(owner, Work { checkpoint: None, ..work.clone() });
        }
    }

    pub(in crate::apply) fn garbage_created_by(&self, creator: Token) -> Option<&Garbage> {
        let own =
            self.index.garbage_by_creator.range((creator, Token::default())..).next().filter(|(of, _)| *of == creator);
        self.garbage.get(&own?.1)
    }

    fn set_files_due(&mut self, creator: Token, due_ms: u64) {
        if let Some(garbage) = self.garbage_created_by(creator) {
            self.change_garbage(garbage.id, |row| row.due_ms = due_ms);
        }
    }
}
