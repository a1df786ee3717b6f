//! Operator commands that release or break a lock. Breaking a `user/` lock needs only a reason. Any other lock may
//! protect storage from a second writer, so it is broken only with proof that the holder has stopped writing.

use crate::apply::ApplyContext;
use crate::command::BreakLock;
use crate::command::SessionRef;
use crate::plan::shared_storage::leases::needed_lockspace;
use crate::shared_storage::forecasts::fencing_prefix;
use crate::shared_storage::lockspaces::has_joined_worker;
use crate::state::State;
use crate::state::tasks::open_step;
use crate::tables::events::Kind;
use crate::tables::locks::LockSet;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::reply::Reply;
use crate::tables::sessions::BROKEN_KEPT;
use crate::tables::sessions::BrokenLock;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn precondition(reason: Reason, message: String) -> Refusal {
    Refusal::new(Class::Precondition, reason, message)
}

impl State {
    pub fn known_lock(&self, id: u64) -> Result<&LockSet, Refusal> {
        self.locks.get(&id).ok_or_else(|| {
            Refusal::new(Class::NotFound, Reason::LockNotFound, format!("lock {id} does not exist")).hint(
                "it was released or never existed: sdm lock list; to see whether it was broken: sdm events \
                     --kind lock",
            )
        })
    }

    /// Checks that an operator may release the lock on behalf of `session`.
    pub fn check_release(&self, id: u64, session: Option<SessionRef>) -> Result<(), Refusal> {
        let lock = self.known_lock(id)?;
        let otherwise = || match self.check_break(id) {
            Ok(()) => {
                format!("see what it protects: sdm lock explain {id}; to break it: sdm lock break {id} --reason WHY")
            }
            Err(refusal) => refusal.hint.into(),
        };
        let long = self.since(lock.granted.map_or(lock.requested_ms, |granted| granted.at_ms));
        let who = self.describe_lock_owner(lock);
        let holds = if lock.granted.is_some() { "holds it" } else { "waits for it" };
        match (lock.owner, session) {
            (LockOwner::Txn(txn), _) => {
                let message = format!("lock {id} does not belong to a session: it is held{long} for {who}");
                Err(precondition(Reason::LockOfTransaction, message)
                    .hint(format!("{}; for details: sdm lock explain {id}", self.release_hint(txn)))
                    .blocker("transaction", txn.to_string(), lock.why.clone()))
            }
            (LockOwner::Session(owner), Some(named)) if owner == named.id => {
                self.live_session(named).map(|_| ()).map_err(|refusal| refusal.hint("sdm lock list"))
            }
            (LockOwner::Session(_), Some(named)) => {
                let message = format!("lock {id} does not belong to session {}: {who} {holds}{long}", named.id);
                Err(Refusal::new(Class::Denied, Reason::LockOfAnother, message).hint(otherwise()))
            }
            (LockOwner::Session(_), None) => {
                let message = format!("{who} {holds}{long}, and releasing a session's lock requires the session id");
                Err(Refusal::new(Class::Denied, Reason::SessionNotNamed, message)
                    .hint(format!("pass --session ID if the session is yours; otherwise {}", otherwise())))
            }
        }
    }

    pub(in crate::apply) fn release_lock_of(
        &mut self,
        context: &mut ApplyContext,
        session: SessionRef,
        lock: u64,
    ) -> Result<Reply, Refusal> {
        self.check_release(lock, Some(session))?;
        self.release_or_transfer(context, lock);
        Ok(Reply::Done)
    }

    /// Checks that an operator may break the lock. A session's catalog lock is never broken: only the leader sees
    /// renewals, so the state cannot tell a dead holder from a live one, and a dead holder's lease expires anyway.
    pub fn check_break(&self, id: u64) -> Result<(), Refusal> {
        let lock = self.known_lock(id)?;
        match lock.owner {
            LockOwner::Session(session) => self.check_break_of_session(lock, session),
            LockOwner::Txn(id) => match self.txns.get(&id) {
                Some(txn) => self.check_break_of_txn(lock, txn),
                None => Ok(()),
            },
        }
    }

    fn check_break_of_session(&self, lock: &LockSet, session: u64) -> Result<(), Refusal> {
        let id = lock.id;
        if let Some(txn) = lock.txn {
            let row = self.txns.get(&txn);
            let long = row.map(|row| self.since(row.began_ms)).unwrap_or_default();
            let what = row.map_or_else(|| "runs under it".to_owned(), |row| row.summary.to_string());
            let message = format!("transaction {txn} is running{long} under lock {id}");
            return Err(precondition(Reason::TransactionUnderLock, message)
                .hint(format!("{}; then see: sdm lock explain {id}", self.release_hint(txn)))
                .blocker("transaction", txn.to_string(), what));
        }
        let users_own = lock.resources.keys().all(|resource| matches!(resource, Resource::User(_)));
        if lock.granted.is_none() || users_own {
            return Ok(());
        }
        let who = self.describe_lock_owner(lock);
        let promised_ms = self.sessions.get(&session).map_or(0, |row| row.ttl_ms);
        let seconds = sdm_proto::limits::lease_kept_ms(promised_ms).div_ceil(1000);
        let held = self.since(lock.granted.map_or(lock.requested_ms, |granted| granted.at_ms));
        let message = format!(
            "refusing to break lock {id} on {}: {who} holds it{held} and renewed its lease within the last \
                 {seconds} s, so its command may still write",
            self.describe_lock_resources(lock)
        );
        Err(precondition(Reason::FenceRequired, message)
            .hint(format!(
                "stop that command to release the lock; if its host is down or unreachable, the lease and \
                     the lock expire within {seconds} s of the last renewal; see: sdm lock explain {id}"
            ))
            .blocker("session", session.to_string(), "live: its lease is renewed"))
    }

    fn check_break_of_txn(&self, lock: &LockSet, txn: &Txn) -> Result<(), Refusal> {
        let id = lock.id;
        let abort = format!("sdm txn abort {}", txn.id);
        if matches!(txn.phase, Phase::Waiting { .. }) {
            let message = format!("lock {id} is not held yet: transaction {} is waiting for it", txn.id);
            return Err(precondition(Reason::LockNotHeld, message).hint(format!("to cancel the wait: {abort}")));
        }
        if let Some(step) = open_step(self, txn) {
            let message = format!("lock {id} belongs to task {}, whose step {} is open", txn.id, step.id);
            return Err(
                precondition(Reason::TransactionUnderLock, message).hint(format!("abort the task instead: {abort}"))
            );
        }
        self.check_abortable(txn)?;
        if let Some(live) = txn.live().filter(|live| txn.needs_result() && live.run_ended.is_none()) {
            let message = format!(
                "refusing to break lock {id}: VM {} may be using the transaction's files ({})",
                live.label(),
                txn.summary
            );
            let hint = crate::runs::exit_hint(self, txn);
            return Err(precondition(Reason::FenceRequired, message).hint(hint.unwrap_or_default()));
        }
        // Without a joined worker, a break is the only way to end an attach or a detach: SANLock cannot be disabled then.
        if txn.step.as_ref().is_some_and(|step| step.must_take_lease)
            && needed_lockspace(self, Owner::Step(txn.id)).is_some_and(|at| has_joined_worker(self, at.domain))
        {
            let message = format!(
                "refusing to break lock {id}: an earlier attempt may still hold the sanlock lease ({})",
                txn.summary
            );
            return Err(precondition(Reason::FenceRequired, message).hint(format!(
                "the transaction continues when the lease is free; see: sdm txn show {}; if it keeps failing for \
                 another reason and the old host is down, drain the workers in the lockspace, then break the lock",
                txn.id
            )));
        }
        // An interrupted in-place write may not have reached the storage yet, so its locks must outlast it.
        let pinned = || {
            let worker = self.abort_awaits(txn)?;
            Some((worker, self.workers.get(&worker).and_then(|row| row.last_session()).unwrap_or_default()))
        };
        let Some((worker, session)) = self.writer_of(txn).or_else(pinned) else { return Ok(()) };
        if self.fenced(worker, session) {
            return Ok(());
        }
        let name = self.worker_label(worker);
        let live = self.workers.get(&worker).is_some_and(|row| row.is_live());
        let (state, why) =
            if live { ("live", "is running the transaction") } else { ("lost, not fenced", "may still write") };
        let long = self.workers.get(&worker).map(|row| self.since(row.since_ms)).unwrap_or_default();
        let status = if live { format!("live{long}") } else { format!("lost{long}, not fenced,") };
        let message = format!("refusing to break lock {id}: worker {name} is {status} and {why} ({})", txn.summary);
        let hint = if live {
            format!("abort the transaction instead, which is always safe: {abort}")
        } else {
            format!(
                "{}restart worker {name}, or, if you know that its host is down: sdm worker confirm-down \
                     {name} --session {session} --reason WHY",
                fencing_prefix(self, txn)
            )
        };
        Err(precondition(Reason::FenceRequired, message).hint(hint).blocker("worker", name, state))
    }

    /// The worker that may be writing for the transaction, and the session in which it got the work.
    #[must_use]
    pub fn writer_of(&self, txn: &Txn) -> Option<(sdm_proto::ids::WorkerId, u64)> {
        if let Some(fencing) = &txn.fencing {
            return Some((fencing.worker, fencing.session));
        }
        let work: &Work = txn.job.and_then(|job| self.jobs.get(&job)).map(|job| &job.work).or(txn.step.as_ref())?;
        let worker = work.attempt.as_ref()?.worker;
        let session = self.workers.get(&worker).and_then(|row| row.session).unwrap_or_default();
        Some((worker, session))
    }

    pub(in crate::apply) fn break_lock(
        &mut self,
        context: &mut ApplyContext,
        order: &BreakLock,
    ) -> Result<Reply, Refusal> {
        if order.reason.trim().is_empty() {
            return Err(Refusal::new(Class::Invalid, Reason::ReasonMissing, "breaking a lock requires a reason")
                .hint("pass --reason TEXT; it is recorded in the event log"));
        }
        self.check_break(order.lock)?;
        let lock = self.known_lock(order.lock)?.clone();
        let resources = self.describe_lock_resources(&lock);
        let owner = self.describe_lock_owner(&lock);
        let by = if order.by.is_empty() { "an operator" } else { &order.by };
        let text = format!("{resources} taken from {owner}, by {by}: {}", order.reason);
        self.emit_event(Kind::LockBroken, format!("lock/{}", lock.id), None, text);
        match lock.owner {
            LockOwner::Session(id) => {
                if let Some(mut session) = self.sessions.get(&id).cloned() {
                    session.broken.push(BrokenLock {
                        lock: lock.id,
                        at_ms: self.meta.clock_ms,
                        by: order.by.clone(),
                        reason: order.reason.clone(),
                    });
                    let excess = session.broken.len().saturating_sub(BROKEN_KEPT);
                    session.broken.drain(..excess);
                    self.put_session(session);
                }
                self.release(context, lock.id);
            }
            LockOwner::Txn(id) => {
                let message = format!("its lock {} was broken by {by}: {}", lock.id, order.reason);
                let refusal = Refusal::new(Class::Aborted, Reason::LockBroken, message)
                    .hint("repeat it under a new request id (sdm request-id)");
                if let Some(work) = self.work_of(Owner::Step(id)).filter(|work| work.must_take_lease).cloned() {
                    self.put_work(Owner::Step(id), Work { must_take_lease: false, ..work });
                }
                if self.txns.get(&id).is_some_and(|txn| txn.is_irreversible() || txn.needs_result()) {
                    self.abort_without_fencing(context, id, refusal);
                } else {
                    self.abort(context, id, refusal, true);
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Releases a session's lock set. If a transaction runs under it, that transaction inherits it instead.
    pub(in crate::apply) fn release_or_transfer(&mut self, context: &mut ApplyContext, id: u64) {
        let Some(lock) = self.locks.get(&id) else { return };
        let Some(txn) = lock.txn.and_then(|txn| self.txns.get(&txn)).cloned() else {
            return self.release(context, id);
        };
        let passed = LockSet { owner: LockOwner::Txn(txn.id), txn: None, why: txn.summary.clone(), ..lock.clone() };
        self.put_lock(passed);
        self.note_txn(txn.id, format!("inherited lock {id}: the session that held it ended or released it"));
    }

    /// Releases a finished transaction's own lock set. A session's lock set stays held.
    pub(crate) fn give_back(&mut self, context: &mut ApplyContext, lock: u64) {
        match self.locks.get(&lock).cloned() {
            Some(held) if matches!(held.owner, LockOwner::Session(_)) => self.put_lock(LockSet { txn: None, ..held }),
            _ => self.release(context, lock),
        }
    }
}
