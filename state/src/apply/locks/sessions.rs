//! Sessions and their locks. Ending a session releases its locks and cancels its waits. Ending a worker's session also
//! closes its attempts, so that the work is reassigned.

use crate::apply::ApplyContext;
use crate::apply::disk::pending_merges;
use crate::apply::vm::fencing::record_leases;
use crate::apply::vm::fencing::report_interrupted;
use crate::command::AcquireLocks;
use crate::command::OpenSession;
use crate::command::SessionOwner;
use crate::command::SessionRef;
use crate::state::State;
use crate::tables::cluster::workers::WorkerIdentity;
use crate::tables::events::Kind;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Granted;
use crate::tables::locks::LockSet;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::locks::joined;
use crate::tables::reply::Reply;
use crate::tables::sessions::Holder;
use crate::tables::sessions::Session;
use crate::tables::shared_storage::leases::LockspaceReports;
use sdm_proto::failpoint;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The reason for a session that its holder closed.
const CLOSED: &str = "it closed its session";

impl State {
    pub(in crate::apply) fn open_session(
        &mut self,
        context: &mut ApplyContext,
        open: &OpenSession,
    ) -> Result<Reply, Refusal> {
        let known = self.index.nonces.get(open.nonce.as_str()).and_then(|id| self.sessions.get(id));
        if let Some(known) = known {
            return Ok(Reply::Session { session: known.reference(), ttl_ms: known.ttl_ms });
        }
        let settings = &self.meta.settings;
        if self.sessions.len() as u64 >= settings.sessions_max {
            let message = format!("the limit on open sessions ({}) is reached", self.sessions.len());
            return Err(Refusal::new(Class::Exhausted, Reason::TooManySessions, message).hint("close idle clients"));
        }
        let ttl_ms = open.ttl_ms.clamp(settings.session_ttl_min_ms, settings.session_ttl_max_ms);
        let holder = match &open.owner {
            SessionOwner::Client(label) => Holder::Client(label.clone()),
            SessionOwner::Worker(identity) => {
                self.admit_worker(context, identity)?;
                Holder::Worker(identity.id)
            }
        };
        let id = self.meta.applied_index;
        let session = Session {
            id,
            epoch: id,
            holder,
            ttl_ms,
            opened_ms: self.meta.clock_ms,
            nonce: open.nonce.clone(),
            last_sequence: 0,
            last_reply: None,
            broken: Vec::new(),
        };
        let reference = session.reference();
        self.resume_attachments(&session);
        self.put_session(session);
        Ok(Reply::Session { session: reference, ttl_ms })
    }

    /// Marks the worker live. An earlier session from the same data directory ends, because the directory's lock proves
    /// that its process has exited.
    fn admit_worker(&mut self, context: &mut ApplyContext, identity: &WorkerIdentity) -> Result<(), Refusal> {
        let clash = self.workers.values().filter(|other| other.is_live()).find(|other| {
            let same_name = other.identity.name == identity.name && other.identity.id != identity.id;
            let copied_dir = other.identity.id == identity.id && other.identity.machine_id != identity.machine_id;
            same_name || copied_dir
        });
        if let Some(other) = clash {
            let message = format!(
                "worker {} is already live{}, at {} (session {})",
                other.identity.name,
                self.since(other.since_ms),
                other.identity.address,
                other.session.unwrap_or_default()
            );
            return Err(Refusal::new(Class::Conflict, Reason::WorkerNameInUse, message)
                .hint("choose another --name; if that process has exited, wait for its lease to expire")
                .blocker("worker", other.identity.id.to_string(), format!("machine {}", other.identity.machine_id)));
        }
        let known = self.workers.get(&identity.id).cloned();
        match &known {
            None => self.make_room_for_worker()?,
            Some(old) => self.refuse_moved(old, identity)?,
        }
        if let Some(session) = known.as_ref().and_then(|worker| worker.session) {
            self.end_session(context, session, "its process was replaced");
        }
        self.welcome(context, identity, known.as_ref());
        Ok(())
    }

    fn make_room_for_worker(&mut self) -> Result<(), Refusal> {
        if (self.workers.len() as u64) < self.meta.settings.workers_max {
            return Ok(());
        }
        let lost = self.workers.values().filter(|worker| !worker.is_live() && !self.is_needed(worker));
        let Some(id) = lost.min_by_key(|worker| worker.since_ms).map(|worker| worker.identity.id) else {
            let message = format!(
                "the worker limit ({}) is reached, and no worker can be removed automatically",
                self.workers.len()
            );
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyWorkers, message).hint(
                "find an unneeded worker with `sdm worker list`, drain it, and remove it: sdm worker remove NAME",
            ));
        };
        self.forget_worker(id);
        Ok(())
    }

    pub(in crate::apply) fn close_session(
        &mut self,
        context: &mut ApplyContext,
        session: SessionRef,
    ) -> Result<Reply, Refusal> {
        // Closing is idempotent.
        if self.live_session(session).is_ok() {
            self.end_session(context, session.id, CLOSED);
        }
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn expire_sessions(
        &mut self,
        context: &mut ApplyContext,
        sessions: &[SessionRef],
    ) -> Result<Reply, Refusal> {
        for session in sessions {
            if self.live_session(*session).is_ok() {
                self.end_session(context, session.id, "its session expired");
            }
        }
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn end_session(&mut self, context: &mut ApplyContext, id: u64, why: &str) {
        let Some(session) = self.sessions.get(&id).cloned() else { return };
        self.remove_session(id);
        let owned = self.index.session_locks.get(&id).cloned().unwrap_or_default();
        if let Holder::Client(label) = &session.holder
            && why != CLOSED
        {
            self.tell_session_lost(id, label, why);
        }
        for lock in owned.iter() {
            self.release_or_transfer(context, lock);
        }
        self.leave_attachments(id);
        if let Holder::Worker(worker) = session.holder {
            self.lose_worker(context, worker, why);
        }
    }

    fn tell_session_lost(&mut self, id: u64, label: &str, why: &str) {
        let held: Vec<String> = self
            .locks_of_session(id)
            .iter()
            .filter(|lock| lock.granted.is_some())
            .take(BLOCKERS_SHOWN)
            .map(|lock| format!("{} (lock {})", self.describe_lock_resources(lock), lock.id))
            .collect();
        if !held.is_empty() {
            let text = format!("{label}: {why}; it held {}", held.join(", "));
            self.emit_event(Kind::SessionLost, format!("session/{id}"), None, text);
        }
    }

    fn lose_worker(&mut self, context: &mut ApplyContext, id: WorkerId, why: &str) {
        let Some(mut worker) = self.workers.get(&id).cloned() else { return };
        let name = worker.identity.name.clone();
        let session = worker.session.unwrap_or_default();
        worker.last_session = Some(session);
        worker.session = None;
        worker.since_ms = self.meta.clock_ms;
        worker.domains.clear();
        worker.lockspaces = LockspaceReports::default();
        record_leases(self, id);
        report_interrupted(self, id);
        self.put_worker(worker);
        context.workers_changed = true;
        let attempts: Vec<_> = self.attempts_of(id).collect();
        for (token, owner) in attempts {
            if self.writes_in_place(owner) && !failpoint::skips("plant.reassign-unfenced") {
                self.leave_in_place(owner, id, session, why);
                continue;
            }
            self.leave_late_writer(owner);
            self.attempt_failed(context, owner, &format!("worker {name} is lost: {why} (attempt {token})"), true);
        }
    }

    pub(in crate::apply) fn acquire_locks(
        &mut self,
        context: &mut ApplyContext,
        acquire: &AcquireLocks,
    ) -> Result<Reply, Refusal> {
        if let Some(reply) = self.repeated(acquire.session, acquire.sequence)? {
            return Ok(reply);
        }
        self.client_of(acquire.session)?;
        let reply = self.acquire_new(context, acquire).unwrap_or_else(Reply::Refused);
        self.remember(acquire.session, acquire.sequence, &reply);
        Ok(reply)
    }

    fn acquire_new(&mut self, context: &mut ApplyContext, acquire: &AcquireLocks) -> Result<Reply, Refusal> {
        // The token's epoch is not final until the storage has been reconciled.
        self.refuse_suspended()?;
        let settings = &self.meta.settings;
        let size = acquire.resources.len() as u64;
        if size == 0 || size > settings.lock_set_max {
            let message = format!("a lock set must have 1 to {} resources, not {size}", settings.lock_set_max);
            let refusal = Refusal::new(Class::Invalid, Reason::BadLockSet, message);
            let way = "specify the resources: sdm lock acquire RESOURCE:MODE -- COMMAND; to lock more at once, lock \
                 their domain";
            return Err(refusal.hint(way));
        }
        if self.locks.len() as u64 >= settings.locks_max {
            let message = format!("the lock table is full: {} lock sets", self.locks.len());
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyLocks, message)
                .hint("wait until locks are released; to see the holders and waiters: sdm lock list"));
        }
        let has_catalog_locks = acquire.resources.iter().any(|(resource, _)| !matches!(resource, Resource::User(_)));
        let requested = LockSet {
            id: self.meta.applied_index,
            owner: LockOwner::Session(acquire.session.id),
            resources: if has_catalog_locks {
                self.session_set(&acquire.resources)?
            } else {
                joined(acquire.resources.iter().cloned())
            },
            why: acquire.why.clone().into(),
            requested_ms: self.meta.clock_ms,
            deadline_ms: self.meta.clock_ms.saturating_add(acquire.wait_ms),
            granted: None,
            txn: None,
        };
        pending_merges::yield_to_lock(self, context, &requested);
        let blockers = self.lock_blockers(&requested);
        if blockers.is_empty() {
            let token = context.next_token(self);
            let granted = Some(Granted { token, at_ms: self.meta.clock_ms });
            let id = requested.id;
            self.put_lock(LockSet { granted, ..requested });
            return Ok(Reply::Lock { id, token: Some(token) });
        }
        if acquire.wait_ms == 0 {
            return Err(self.no_wait_refusal(&requested, &blockers));
        }
        let id = requested.id;
        self.put_lock(requested);
        Ok(Reply::Lock { id, token: None })
    }

    fn no_wait_refusal(&self, requested: &LockSet, blockers: &[u64]) -> Refusal {
        let first = blockers.first().copied().unwrap_or_default();
        self.locked_refusal(&format!("lock {}", self.describe_lock_resources(requested)), blockers).hint(format!(
            "wait for the lock (--wait 5m), or see its holder and the safe options: sdm lock explain {first}"
        ))
    }

    pub(in crate::apply) fn release_locks(
        &mut self,
        context: &mut ApplyContext,
        session: SessionRef,
        sequence: u64,
        lock: u64,
    ) -> Result<Reply, Refusal> {
        if let Some(reply) = self.repeated(session, sequence)? {
            return Ok(reply);
        }
        let lock = self.resolve_lock_id(session, sequence, lock);
        let own = self.locks.get(&lock).is_some_and(|held| held.owner == LockOwner::Session(session.id));
        let broken = self.sessions.get(&session.id).and_then(|row| row.broken.iter().find(|gone| gone.lock == lock));
        let reply = if own {
            self.release_or_transfer(context, lock);
            Reply::Done
        } else if let Some(broken) = broken {
            let message = format!("lock {lock} was broken by {}: {}", broken.by, broken.reason);
            Reply::Refused(Refusal::new(Class::Precondition, Reason::LockBroken, message).hint("sdm lock list"))
        } else {
            let message = format!("session {} has no lock {lock}", session.id);
            Reply::Refused(Refusal::new(Class::NotFound, Reason::LockNotFound, message).hint("sdm lock list"))
        };
        self.remember(session, sequence, &reply);
        Ok(reply)
    }

    /// Lock id 0 means the lock of the previous request, whose reply the client may not have received.
    fn resolve_lock_id(&self, session: SessionRef, sequence: u64, lock: u64) -> u64 {
        if lock != 0 {
            return lock;
        }
        let live = self.sessions.get(&session.id).filter(|live| live.last_sequence.checked_add(1) == Some(sequence));
        match live.and_then(|live| live.last_reply.as_ref()) {
            Some(Reply::Lock { id, .. }) => *id,
            _ => lock,
        }
    }

    /// Refuses a worker's session: workers use the locks of their transactions.
    fn client_of(&self, session: SessionRef) -> Result<(), Refusal> {
        match &self.live_session(session)?.holder {
            Holder::Client(_) => Ok(()),
            Holder::Worker(_) => {
                let message = format!("session {} belongs to a worker, not a client", session.id);
                Err(Refusal::new(Class::Denied, Reason::NotAClient, message).hint("open a client session"))
            }
        }
    }

    /// The stored reply to a repeated request. A session numbers its requests and sends each only after the previous
    /// reply.
    pub(in crate::apply) fn repeated(&self, session: SessionRef, sequence: u64) -> Result<Option<Reply>, Refusal> {
        let live = self.live_session(session)?;
        if sequence == live.last_sequence {
            return Ok(live.last_reply.clone());
        }
        if sequence < live.last_sequence {
            let message = format!(
                "request {sequence} of session {} is older than its latest request, {}",
                session.id, live.last_sequence
            );
            return Err(Refusal::new(Class::Invalid, Reason::RequestTooOld, message));
        }
        Ok(None)
    }

    pub(in crate::apply) fn remember(&mut self, session: SessionRef, sequence: u64, reply: &Reply) {
        if let Some(mut live) = self.sessions.get(&session.id).cloned() {
            live.last_sequence = sequence;
            live.last_reply = Some(reply.clone());
            self.put_session(live);
        }
    }
}
