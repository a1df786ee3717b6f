//! Retries a transaction immediately on an operator's request, skipping the backoff, or on another worker if its client
//! cannot connect.

use crate::apply::ApplyContext;
use crate::shared_storage::forecasts::fencing_prefix;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::reply::Reply;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::WORKER_PORT_HINT;
use sdm_proto::token::Token;

const NEW_ID: &str = "to run it again, repeat the command under a new request id (sdm request-id)";

fn precondition(reason: Reason, message: String, hint: String) -> Refusal {
    Refusal::new(Class::Precondition, reason, message).hint(hint)
}

impl State {
    /// The work that a retry would assign now. A refusal says what the transaction is waiting for instead.
    pub fn check_retry(&self, id: TxnId) -> Result<Owner, Refusal> {
        let txn = self.known_txn(id)?;
        match &txn.phase {
            Phase::Committed(_) => {
                let message = format!("transaction {id} is already committed: {}", txn.summary);
                Err(precondition(Reason::TxnFinal, message, "there is nothing to retry".to_owned()))
            }
            Phase::Aborted(refusal) | Phase::Refused(refusal) => {
                let word = txn.phase.as_str();
                let message = format!("transaction {id} has ended: {word}: {} [{}]", refusal.message, refusal.reason);
                Err(precondition(Reason::TxnFinal, message, NEW_ID.to_owned()))
            }
            Phase::Waiting { .. } => {
                let lock = txn.lock.unwrap_or_default();
                let blockers = self.locks.get(&lock).map(|requested| self.lock_blockers(requested)).unwrap_or_default();
                let message = format!(
                    "transaction {id} is waiting{} for its locks, not for a retry; blocked by: {}",
                    self.since(txn.began_ms),
                    self.describe_locks(&blockers)
                );
                Err(precondition(
                    Reason::TxnWaitsForLocks,
                    message,
                    format!("see who holds them: sdm lock explain {lock}"),
                ))
            }
            Phase::Running => self.check_retry_of_running(txn),
        }
    }

    fn check_retry_of_running(&self, txn: &Txn) -> Result<Owner, Refusal> {
        let id = txn.id;
        let owner = txn.job.map_or(Owner::Step(id), Owner::Job);
        if let Some((worker, session)) = self.writer_of(txn) {
            let name = self.worker_label(worker);
            if self.workers.get(&worker).is_none_or(|row| !row.is_live()) {
                let lost = self.workers.get(&worker).map(|row| self.since(row.since_ms)).unwrap_or_default();
                let message = format!(
                    "transaction {id} is waiting for proof that worker {name}, which is lost{lost}, has \
                         stopped writing"
                );
                let hint = format!(
                    "{}restart the worker, or, if you know that its host is down: sdm worker confirm-down \
                         {name} --session {session} --reason WHY",
                    fencing_prefix(self, txn)
                );
                return Err(precondition(Reason::FenceRequired, message, hint));
            }
            let attempt = self.work_of(owner).and_then(|work| work.attempt.as_ref());
            let long = attempt.map(|attempt| self.since(attempt.assigned_ms)).unwrap_or_default();
            let message = format!("transaction {id} is already running on worker {name}{long}");
            return Err(precondition(Reason::TxnRunning, message, format!("watch it: sdm txn watch {id}")));
        }
        Ok(owner)
    }

    /// Whether this attempt waits for its client, has nothing to resume, and could go to a worker that was not tried.
    #[must_use]
    pub fn can_try_another_worker(&self, txn: TxnId, token: Token) -> bool {
        let Some((owner, attempt)) = self.attempt(token) else { return false };
        let Some(work) = self.work_of(owner).filter(|work| work.checkpoint.is_none()) else { return false };
        let (source, target) = self.domains_of(owner);
        let is_untried = |row: &Worker| {
            row.takes_work() && row.identity.id != attempt.worker && !work.failed_at.contains(&row.identity.id)
        };
        self.txn_of(owner) == Some(txn)
            && attempt.peer_deadline_ms > 0
            && source.or(target).is_some_and(|domain| self.workers_reaching(domain).any(is_untried))
    }

    /// Fails the attempt, so that the next one prefers another worker. Otherwise the client keeps trying this one.
    pub(in crate::apply) fn report_unreachable(
        &mut self,
        context: &mut ApplyContext,
        txn: TxnId,
        token: Token,
    ) -> Reply {
        if let Some((owner, attempt)) = self.attempt(token)
            && self.can_try_another_worker(txn, token)
            && let Some(worker) = self.workers.get(&attempt.worker)
        {
            let name = &worker.identity.name;
            let address = &worker.identity.address;
            let error = format!("the client cannot connect to worker {name} at {address}; {WORKER_PORT_HINT}");
            self.attempt_failed(context, owner, &error, true);
        }
        Reply::Txn(txn)
    }

    pub(in crate::apply) fn request_retry(
        &mut self,
        context: &mut ApplyContext,
        id: TxnId,
        by: &str,
    ) -> Result<Reply, Refusal> {
        let owner = self.check_retry(id)?;
        if let Some(mut work) = self.work_of(owner).cloned() {
            work.retry_at_ms = 0;
            // The operator expects the cause to be fixed, so excluded workers are tried again and the assignment
            // timeout restarts. The attempt limit is unchanged.
            work.excluded.clear();
            work.unassigned_since_ms = self.meta.clock_ms;
            self.put_work(owner, work);
        }
        self.await_worker_until(owner, 0);
        let by = if by.is_empty() { String::new() } else { format!(" by {by}") };
        self.note_txn(id, format!("immediate retry requested{by}"));
        self.assign(context, owner);
        Ok(Reply::Txn(id))
    }
}
