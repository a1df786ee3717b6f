//! Queries about work, and about the workers that do it.

use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::Pin;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;

impl State {
    #[must_use]
    pub fn work_of(&self, owner: Owner) -> Option<&Work> {
        match owner {
            Owner::Step(txn) => self.txns.get(&txn)?.step.as_ref(),
            Owner::Job(job) => Some(&self.jobs.get(&job)?.work),
            Owner::Deletion(garbage) => Some(&self.garbage.get(&garbage)?.work),
            Owner::Projection(placement) => Some(&self.projections.get(&placement)?.work),
            Owner::Describe(domain) => self.domains.get(&domain)?.describing.as_deref(),
        }
    }

    /// The owner of the transaction's current step or job.
    pub(crate) fn work_owner(txn: &Txn) -> Owner {
        txn.job.map_or(Owner::Step(txn.id), Owner::Job)
    }

    /// The transaction of this work, if it has one.
    pub(crate) fn txn_of(&self, owner: Owner) -> Option<TxnId> {
        match owner {
            Owner::Step(id) => Some(id),
            Owner::Job(id) => self.jobs.get(&id).map(|job| job.txn),
            Owner::Deletion(_) | Owner::Projection(_) | Owner::Describe(_) => None,
        }
    }

    /// The transaction that the work belongs to.
    pub(crate) fn owning_txn(&self, owner: Owner) -> Option<&Txn> {
        self.txns.get(&self.txn_of(owner)?)
    }

    pub(crate) fn backoff_after(&self, failures: u32) -> u64 {
        let settings = &self.meta.settings;
        let doublings = failures.saturating_sub(1).min(32);
        settings.retry_first_ms.saturating_mul(1 << doublings).min(settings.retry_max_ms)
    }

    /// The worker's name, or its id if the worker is unknown.
    #[must_use]
    pub fn worker_label(&self, id: WorkerId) -> String {
        self.workers.get(&id).map_or_else(|| id.to_string(), |worker| worker.identity.name.to_string())
    }

    /// The live workers that reach a domain, by rising id.
    pub fn workers_reaching(&self, domain: DomainId) -> impl Iterator<Item = &Worker> + '_ {
        self.index.contents.reaching(domain).filter_map(|id| self.workers.get(&id))
    }

    pub(crate) fn load_of(&self, worker: WorkerId) -> usize {
        self.index.by_worker.get(&worker).map_or(0, imbl::OrdSet::len)
    }

    /// The number of the worker's attempts that are not queued.
    pub(crate) fn sent_to(&self, worker: WorkerId) -> usize {
        self.load_of(worker).saturating_sub(self.index.queue.len_at(worker))
    }

    /// The worker that a job waits for. A drained or removed worker is not waited for.
    #[must_use]
    pub fn awaited_worker(&self, work: &Work) -> Option<WorkerId> {
        let checkpoint = work.checkpoint.as_ref().filter(|checkpoint| checkpoint.awaited_until_ms > 0)?;
        self.workers.get(&checkpoint.worker).filter(|worker| worker.draining.is_none()).map(|_| checkpoint.worker)
    }

    /// Whether an operator confirmed the worker down as of `session`. A reboot or a reaped process needs no check here,
    /// because the entry that reports it also ends the attempts.
    #[must_use]
    pub fn fenced(&self, worker: WorkerId, session: u64) -> bool {
        let down = self.workers.get(&worker).and_then(|row| row.confirmed_down.as_ref());
        down.is_some_and(|down| down.session >= session)
    }

    /// The worker that the next attempt is pinned to, unless it has been fenced.
    pub(crate) fn pin_of(&self, work: &Work) -> Option<WorkerId> {
        let pin = work.pinned.as_ref()?;
        let row = self.workers.get(&pin.worker)?;
        (row.identity.boot_id == pin.boot_id && !self.fenced(pin.worker, pin.session)).then_some(pin.worker)
    }

    /// Transactions whose next attempt is pinned to this worker.
    pub(crate) fn txns_pinned_to(&self, worker: WorkerId) -> impl Iterator<Item = TxnId> + '_ {
        let pinned = move |owner: &Owner| self.work_of(*owner).and_then(|work| self.pin_of(work)) == Some(worker);
        self.index.pending.iter().filter(move |owner| pinned(owner)).filter_map(|owner| self.txn_of(*owner))
    }

    /// The worker that must report or be fenced before an abort takes effect.
    #[must_use]
    pub fn abort_awaits(&self, txn: &Txn) -> Option<WorkerId> {
        if txn.phase.is_final() {
            return None;
        }
        let work = self.work_of(txn.job.map_or(Owner::Step(txn.id), Owner::Job))?;
        let writer = if work.in_place { work.attempt.as_ref().map(|attempt| attempt.worker) } else { None };
        writer.or(work.pinned.as_ref().map(|pin| pin.worker))
    }

    /// A stale writer of this work that reaches the domain and did not fail the last attempt.
    pub(crate) fn late_writer_reaching(&self, work: &Work, domain: DomainId) -> Option<WorkerId> {
        let is_available = |late: &&Pin| {
            let row = self.workers.get(&late.worker);
            // A draining worker counts too: no other worker can clear its entry.
            work.failed_at.last() != Some(&late.worker)
                && row.is_some_and(|row| row.reaches(domain) && row.identity.boot_id == late.boot_id)
        };
        work.late.iter().find(is_available).map(|late| late.worker)
    }

    /// Describes the first stale writer and how to clear it.
    #[must_use]
    pub fn describe_stale_writer(&self, owner: Owner) -> Option<String> {
        let late = self.work_of(owner)?.late.first()?;
        let name = self.worker_label(late.worker);
        let session = self.workers.get(&late.worker).and_then(Worker::last_session);
        let session = session.unwrap_or(late.session);
        Some(format!(
            "an abandoned attempt on worker {name} may still write: restart the worker, or, if you are \
                 certain that its host is down: sdm worker confirm-down {name} --session {session} --reason WHY"
        ))
    }

    /// Whether the next attempt only syncs the writes of earlier attempts, or cancels a live stage.
    pub(crate) fn is_to_settle(&self, owner: Owner) -> bool {
        let txn = self.owning_txn(owner);
        txn.is_some_and(|txn| {
            txn.is_cancelling() || (txn.merge_stage() == Some(MergeStage::Write) && txn.pending_abort.is_some())
        })
    }

    /// Whether the running attempt should be asked to stop. A sync-only attempt is short and must finish.
    pub(crate) fn is_to_stop(&self, owner: Owner) -> bool {
        let attempt = self.work_of(owner).and_then(|work| work.attempt.as_ref());
        // A live step is short too, and a stop could leave the guest frozen.
        let stage = self.txn_of(owner).and_then(|id| self.txns.get(&id)?.live_stage());
        attempt.is_some_and(|attempt| !attempt.settles)
            && self.is_to_settle(owner)
            && stage.is_none_or(|stage| stage.is_block_job())
    }
}
