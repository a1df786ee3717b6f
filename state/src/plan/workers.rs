//! Plans draining, undraining and removing a worker, and confirming that it is down.

use super::Plan;
use super::plan;
use crate::runs;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::cluster::workers::WorkerChange;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::work::Owner;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    pub(super) fn plan_worker_change(&self, change: &WorkerChange) -> Result<Plan, Refusal> {
        let worker = self.known_worker(change.worker())?;
        let name = &worker.identity.name;
        let summary = match change {
            WorkerChange::Drain { .. } if self.index.job_slots.has_queued() => {
                format!(
                    "drain worker {name}; queued jobs that no other worker can run will fail unless they are paused"
                )
            }
            WorkerChange::Drain { .. } => format!("drain worker {name}"),
            WorkerChange::Undrain { .. } => format!("undrain worker {name}"),
            WorkerChange::Remove { .. } => {
                self.check_removable(worker)?;
                format!("remove worker {name}")
            }
            WorkerChange::ConfirmDown { session, .. } => {
                self.check_down(worker, *session)?;
                format!("confirm that worker {name} is down (session {session})")
            }
        };
        let resource = Resource::Name(format!("worker/{}", worker.identity.id));
        Ok(plan(vec![(resource, Mode::Exclusive)], summary, &[format!("worker/{name}")]))
    }

    fn check_removable(&self, worker: &Worker) -> Result<(), Refusal> {
        let id = worker.identity.id;
        let name = &worker.identity.name;
        if worker.takes_work() {
            let message = format!("worker {name} is live{} and accepts work", self.since(worker.since_ms));
            return Err(Refusal::new(Class::Precondition, Reason::WorkerLive, message)
                .hint(format!("sdm worker drain {name}, then retry when the worker is idle")));
        }
        let mut refusal = Refusal::new(
            Class::Precondition,
            Reason::WorkerInUse,
            format!("worker {name} cannot be removed: it is in use; nothing was changed"),
        )
        .hint("clear the listed blockers, then retry with a new request id");
        for (token, owner) in self.attempts_of(id).take(BLOCKERS_SHOWN) {
            let attempt = self.work_of(owner).and_then(|work| work.attempt.as_ref());
            let long = attempt.map(|attempt| self.since(attempt.assigned_ms)).unwrap_or_default();
            let words = match (owner, self.txn_of(owner)) {
                (_, Some(txn)) => format!("running{long} for transaction {txn}; {}", self.release_hint(txn)),
                (Owner::Deletion(garbage), None) => format!("deleting garbage {garbage}{long}; wait"),
                (_, None) => format!("writing metadata to the storage{long}; wait"),
            };
            refusal = refusal.blocker("attempt", token.to_string(), words);
        }
        for txn in self.txns_pinned_to(id).take(BLOCKERS_SHOWN) {
            let words = format!("only this worker can continue its in-place write; {}", self.release_hint(txn));
            refusal = refusal.blocker("transaction", txn.to_string(), words);
        }
        if reservations::needs_worker(self, worker) {
            let words =
                format!("only a SCSI reservation keeps its host from writing; {}", block::release_hint(self, id));
            refusal = refusal.blocker("worker", name.as_str(), words);
        }
        if let Some(grant) = block::closed_grants(self, id).next() {
            let words = format!("the host may still write to {}; {}", grant.location, block::release_hint(self, id));
            refusal = refusal.blocker("attempt", grant.attempt.to_string(), words);
        }
        for attachment in self.attachments_at(id).take(BLOCKERS_SHOWN) {
            let disk = self.disks.get(&attachment.disk).map_or_else(String::new, |disk| disk.name.to_string());
            let words = format!(
                "disk {disk} is {}; {}",
                self.describe_attachment(attachment),
                self.detach_hint(attachment, &disk)
            );
            refusal = refusal.blocker("attachment", attachment.token.to_string(), words);
        }
        // Any other run is listed through its attachments.
        for (run, _) in runs::runs_at(self, id).filter(|(run, _)| run.disks.is_empty()).take(BLOCKERS_SHOWN) {
            let stop = || format!("stop it first: sdm vm stop {}", runs::vm_word(self, run));
            refusal = refusal.blocker("vm", run.id.to_string(), runs::lost_hint(self, run).unwrap_or_else(stop));
        }
        refusal.blockers.truncate(BLOCKERS_SHOWN);
        if !refusal.blockers.is_empty() {
            return Err(refusal);
        }
        if worker.is_live() {
            // A running worker would register again and lose its drained state.
            let message = format!("worker {name} is drained but still running");
            return Err(Refusal::new(Class::Precondition, Reason::WorkerLive, message)
                .hint(format!("stop the worker process when it is idle (sdm worker show {name}), then retry")));
        }
        Ok(())
    }

    /// Refuses if the worker is live, or if the operator named an older session and so acted on stale information.
    fn check_down(&self, worker: &Worker, session: u64) -> Result<(), Refusal> {
        let name = &worker.identity.name;
        if let Some(live) = worker.session {
            let message = format!("worker {name} is live{}: its session {live} is open", self.since(worker.since_ms));
            return Err(Refusal::new(Class::Precondition, Reason::WorkerLive, message).hint(format!(
                "stop the worker or its host, and wait until its session ends; `sdm worker show {name}` \
                     shows the session"
            )));
        }
        let last = worker.last_session().unwrap_or_default();
        if session != last {
            let message = format!("session {session} is not the last session of worker {name}");
            return Err(Refusal::new(Class::Precondition, Reason::WrongSession, message).hint(format!(
                "check again that the host is down; `sdm worker show {name}` shows its current session"
            )));
        }
        Ok(())
    }
}
