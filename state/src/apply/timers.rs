//! Handles deadlines: lock timeouts, retries, missing workers and clients, and expiry of finished transactions.

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::tasks;
use crate::index::deadlines::Due;
use crate::index::deadlines::hang_deadline_ms;
use crate::job_control::job_of;
use crate::plan::shared_storage::block_guests;
use crate::plan::shared_storage::leases;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::txn::description::Transfer;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    pub(super) fn run_timers(&mut self, context: &mut ApplyContext) {
        let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX);
        let now = self.meta.clock_ms;
        if self.is_suspended() {
            return self.forget_finished(most);
        }
        let due: Vec<Due> =
            self.index.due.iter().take_while(|(at, _)| *at <= now).take(most).map(|(_, due)| *due).collect();
        for due in due {
            match due {
                Due::LockWait(lock) => self.expire_lock_wait(context, lock),
                Due::Work(owner) => self.work_due(context, owner),
                Due::Leaving(domain) => self.leave(context, domain),
                Due::Release(grant) => grants::resend(self, grant),
                Due::Task(id) => tasks::end_wait(self, context, id),
            }
        }
        self.forget_finished(most);
    }

    fn expire_lock_wait(&mut self, context: &mut ApplyContext, id: u64) {
        let Some(lock) = self.locks.get(&id).filter(|lock| lock.granted.is_none()).cloned() else { return };
        if !self.is_blocked(&lock) {
            // The lock is free, but no entry has granted it yet.
            return self.grant_waiting(context, lock);
        }
        let blockers = self.lock_blockers(&lock);
        match lock.owner {
            LockOwner::Session(_) => self.release(context, id),
            LockOwner::Txn(txn) => {
                let mut refusal = self.locked_refusal(&lock.why.to_string(), &blockers);
                refusal.class = Class::Timeout;
                refusal.reason = Reason::LockWaitOver.into();
                self.abort(context, txn, refusal, false);
            }
        }
    }

    fn work_due(&mut self, context: &mut ApplyContext, owner: Owner) {
        let now = self.meta.clock_ms;
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        let hung = |attempt: &&Attempt| !work.in_place && self.is_hung(owner, attempt);
        if let Some(attempt) = work.attempt.as_ref().filter(hung) {
            let error = self.hang_message(attempt);
            self.leave_late_writer(owner);
            return self.attempt_failed(context, owner, &error, true);
        }
        let Some(txn) = self.txn_of(owner) else { return self.retry_without_txn(context, owner, work) };
        if let Some(attempt) = &work.attempt {
            if attempt.peer_deadline_ms > 0 && attempt.peer_deadline_ms <= now {
                let refusal = self.peer_gone(owner);
                self.abort(context, txn, refusal, true);
            }
            return;
        }
        // Work pinned to a host has no timeout: it keeps its locks until the host reports or is fenced.
        let given_up = work.unassigned_since_ms.saturating_add(self.meta.settings.unassigned_max_ms) <= now;
        if given_up && job_of(self, owner).is_some_and(|txn| txn.paused) {
            // A paused job needs no worker until it is resumed.
            work.unassigned_since_ms = now;
            self.put_work(owner, work.clone());
        } else if given_up && !work.is_unsettled() {
            let unsealed = block_guests::unsealed_disk(self, owner);
            if let Some(Err(refusal)) = unsealed.map(|disk| block_guests::refuse_unsealed(self, disk)) {
                return self.abort(context, txn, refusal, true);
            }
            let last = work.last_error.map(|error| format!("; the last attempt failed: {error}")).unwrap_or_default();
            let message = format!("no worker was available for {} s{last}", (now - work.unassigned_since_ms) / 1000);
            let refusal =
                Refusal::new(Class::Aborted, Reason::NoWorker, message).hint("sdm worker list, sdm domain list");
            let unjoinable =
                leases::needed_lockspace(self, owner).and_then(|at| lockspaces::check_joinable(self, at).err());
            let refusal = match unjoinable {
                Some(cause) => Refusal {
                    message: format!("{}; {}", refusal.message, cause.message).into(),
                    hint: cause.hint,
                    ..refusal
                },
                None => refusal,
            };
            return self.abort(context, txn, refusal, true);
        }
        if work.checkpoint.as_ref().is_some_and(|checkpoint| (1..=now).contains(&checkpoint.awaited_until_ms)) {
            return self.end_wait_for_worker(context, owner);
        }
        if work.retry_at_ms > 0 && work.retry_at_ms <= now {
            work.retry_at_ms = 0;
            self.put_work(owner, work);
            self.assign(context, owner);
        }
    }

    /// Work that syncs the storage with the catalog is retried until it succeeds.
    fn retry_without_txn(&mut self, context: &mut ApplyContext, owner: Owner, mut work: Work) {
        let due = work.attempt.is_none() && work.retry_at_ms > 0 && work.retry_at_ms <= self.meta.clock_ms;
        if due && !matches!(owner, Owner::Deletion(_)) {
            work.retry_at_ms = 0;
            self.put_work(owner, work);
            self.assign(context, owner);
        }
    }

    /// When the attempt is abandoned as hung, if it has such a deadline.
    #[must_use]
    pub fn hang_deadline_ms(&self, owner: Owner, attempt: &Attempt) -> Option<u64> {
        let in_place = self.work_of(owner).is_some_and(|work| work.in_place);
        if in_place { None } else { hang_deadline_ms(owner, attempt, &self.meta.settings) }
    }

    fn is_hung(&self, owner: Owner, attempt: &Attempt) -> bool {
        hang_deadline_ms(owner, attempt, &self.meta.settings).is_some_and(|at| at <= self.meta.clock_ms)
    }

    fn hang_message(&self, attempt: &Attempt) -> String {
        let token = attempt.token;
        let worker = self.worker_label(attempt.worker);
        let since = if attempt.unreachable_since_ms > 0 { attempt.unreachable_since_ms } else { attempt.assigned_ms };
        let seconds = self.meta.clock_ms.saturating_sub(since) / 1000;
        if attempt.unreachable_since_ms > 0 {
            return format!("attempt {token} timed out: its storage was unreachable for {seconds} s (worker {worker})");
        }
        format!("attempt {token} timed out: worker {worker} did not finish it in {seconds} s")
    }

    fn peer_gone(&self, owner: Owner) -> Refusal {
        let seconds = self.meta.settings.peer_absence_max_ms / 1000;
        let exports = self.owning_txn(owner).is_some_and(|txn| txn.spec.describe().transfer == Some(Transfer::Export));
        if exports {
            let message = format!("no client read the disk's data for {seconds} s");
            return Refusal::new(Class::Aborted, Reason::ReaderGone, message)
                .hint("repeat the export under a new request id");
        }
        let message = format!("no client sent the file's data for {seconds} s");
        Refusal::new(Class::Aborted, Reason::SourceGone, message).hint("repeat the import under a new request id")
    }

    /// Only the latest no-ops are kept, because running one twice is harmless.
    fn forget_finished_noops(&mut self, most: usize) {
        let keep = usize::try_from(self.meta.settings.finished_noops_max).unwrap_or(usize::MAX);
        for _ in 0..most {
            let Some((index, id)) = self.index.finished_noops.get_min().copied() else { return };
            if self.index.finished_noops.len() <= keep {
                return;
            }
            self.remove_finished_txn(index, id);
        }
    }

    /// Prunes finished transactions by age and by count, which also forgets their request ids.
    fn forget_finished(&mut self, most: usize) {
        self.forget_finished_noops(most);
        let settings = &self.meta.settings;
        let window = settings.request_window_ms;
        let keep = settings.finished_txns_max;
        for _ in 0..most {
            let unfinished = self.index.open_txns.len() + self.index.finished_noops.len();
            let finished = self.txns.len().saturating_sub(unfinished) as u64;
            let oldest = self.index.finished_txns.get_min().and_then(|(at, ids)| Some((*at, *ids.get_min()?)));
            let Some((index, id)) = oldest else { return };
            let finished_ms = self.txns.get(&id).map_or(0, |txn| txn.finished_ms);
            if finished <= keep && self.meta.clock_ms.saturating_sub(finished_ms) <= window {
                return;
            }
            self.meta.forgotten_ms = self.meta.forgotten_ms.max(finished_ms);
            self.remove_finished_txn(index, id);
            self.meta.prune_floor = index;
        }
    }
}
