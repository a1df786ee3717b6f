//! Records pauses and rate limits. The attempt stays as it is, and only the speed limit in its assignment changes.

use crate::apply::ApplyContext;
use crate::command::SessionRef;
use crate::state::State;
use crate::state::tasks::open_step;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use crate::tables::throttle::ThrottleChange;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;

impl State {
    /// Commits in this entry; no worker is involved.
    pub(in crate::apply) fn commit_throttle(&mut self, context: &mut ApplyContext, txn: Txn, change: &ThrottleChange) {
        let mut outcome = Outcome::default();
        match *change {
            ThrottleChange::PauseJob { txn: id } => {
                self.change_job(context, &txn, id, "paused", |job| job.paused = true)
            }
            ThrottleChange::ResumeJob { txn: id } => {
                self.change_job(context, &txn, id, "resumed", |job| job.paused = false);
            }
            ThrottleChange::LimitJob { txn: id, limit } => {
                let what = limit.map_or_else(|| "rate limit removed".to_owned(), |rate| format!("limited to {rate}"));
                self.change_job(context, &txn, id, &what, |job| job.limit = limit);
            }
            ThrottleChange::LimitWorker { worker, limit } => {
                if let Some(row) = self.workers.get(&worker).cloned() {
                    let object = format!("worker/{}", row.identity.name);
                    self.put_worker(Worker { limit, ..row });
                    self.emit_event(Kind::WorkerChanged, object, Some(txn.id), txn.summary.clone());
                }
                outcome.worker = Some(worker);
            }
            ThrottleChange::LimitDomain { domain, limit } => {
                if let Some(row) = self.domains.get(&domain).cloned() {
                    self.put_domain(Domain { limit, ..row });
                }
                outcome.domain = Some(domain);
            }
        }
        // A job's speed decides whether others get extra slots.
        self.index.slots_changed = true;
        self.end(context, txn, Phase::Committed(outcome));
    }

    /// A task and its step change together, whichever of them the request names.
    fn change_job(&mut self, context: &mut ApplyContext, request: &Txn, id: TxnId, what: &str, set: impl Fn(&mut Txn)) {
        let outer = self.txns.get(&id).and_then(|txn| txn.task_id).unwrap_or(id);
        self.change_txn(context, request, outer, what, &set);
        let step = self.txns.get(&outer).and_then(|task| open_step(self, task));
        if let Some(step) = step.filter(|step| step.job_id().is_some()) {
            self.change_txn(context, request, step.id, what, &set);
        }
    }

    fn change_txn(
        &mut self,
        context: &mut ApplyContext,
        request: &Txn,
        id: TxnId,
        what: &str,
        set: &impl Fn(&mut Txn),
    ) {
        let Some(mut txn) = self.txns.get(&id).cloned() else { return };
        let was_paused = txn.paused;
        let old_limit = txn.limit;
        set(&mut txn);
        if (was_paused, old_limit) == (txn.paused, txn.limit) {
            return;
        }
        let by = if request.initiator.is_empty() { String::new() } else { format!(" by {}", request.initiator) };
        let why = if request.reason.is_empty() { String::new() } else { format!(": {}", request.reason) };
        self.note(&mut txn, format!("{what}{by}{why}"));
        let owner = txn.job.map_or(Owner::Step(id), Owner::Job);
        self.put_txn(txn);
        // A queued job is assigned again below, and may then belong to another queue.
        self.dequeue(owner);
        if let Some(work) = self.work_of(owner).filter(|work| work.attempt.is_none()).cloned() {
            if was_paused {
                self.put_work(owner, Work { unassigned_since_ms: self.meta.clock_ms, ..work });
            }
            // An old worker may suit the job now.
            context.workers_changed = true;
        }
    }

    pub(in crate::apply) fn report_old_worker(&mut self, session: SessionRef) -> Result<Reply, Refusal> {
        if let Some(row) = self.workers.get(&self.worker_of(session)?).cloned() {
            self.put_worker(Worker { ignores_limits: true, ..row });
        }
        Ok(Reply::Done)
    }
}
