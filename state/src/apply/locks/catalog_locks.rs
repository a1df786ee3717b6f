//! Session locks on the catalog, and the transactions that run under them. Locking a disk also takes the matching
//! intent lock on its domain. A transaction under such a lock takes no locks of its own: it is refused unless the
//! session's set covers it, so it never holds one lock while waiting for another.

use crate::apply::ApplyContext;
use crate::command::Under;
use crate::state::State;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::reply::Reply;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeMap;

/// Limits the waiters counted per resource: a list shows 1000 lock sets, and a queue can be as long as the table.
const COUNTED_MAX: usize = 500;

const NEW_ID: &str = "a retry needs a new request id (sdm request-id)";

type Resources = BTreeMap<Resource, Mode>;

fn covers(set: &Resources, resource: &Resource, mode: Mode) -> bool {
    set.get(resource).is_some_and(|held| held.joined_with(mode) == *held)
}

fn stale(token: Token, why: &str) -> Refusal {
    Refusal::new(Class::Precondition, Reason::TokenStale, format!("token {token} is no longer valid: {why}"))
        .hint("another client may hold the lock now: stop, and acquire the lock again (sdm lock acquire)")
}

/// The intent mode that a disk lock needs on its domain.
fn intent_of(mode: Mode) -> Mode {
    match mode {
        Mode::Exclusive | Mode::IntentExclusive => Mode::IntentExclusive,
        Mode::Shared | Mode::IntentShared => Mode::IntentShared,
    }
}

impl State {
    /// The requested resources plus the domains of the requested disks.
    pub(in crate::apply) fn session_set(&self, requested: &[(Resource, Mode)]) -> Result<Resources, Refusal> {
        let mut set = requested.to_vec();
        for (resource, mode) in requested {
            match resource {
                Resource::User(_) => {}
                Resource::Domain(id) => _ = self.known_domain(*id)?,
                Resource::Disk(id) if matches!(mode, Mode::Exclusive | Mode::Shared) => {
                    let (_, domain) = self.known_disk(*id)?;
                    set.push((Resource::Domain(domain.id), intent_of(*mode)));
                }
                Resource::Disk(_) => {
                    let message = format!("a disk can be locked in mode X or S, not {mode}: it has no child resources");
                    let refusal = Refusal::new(Class::Invalid, Reason::BadMode, message);
                    let way = format!("sdm lock acquire {}:X -- COMMAND, or use :S to prevent changes", {
                        self.resource_name(resource)
                    });
                    return Err(refusal.hint(way));
                }
                Resource::Name(name) => {
                    let bare = name.strip_prefix("disk/").or_else(|| name.strip_prefix("domain/"));
                    if bare.is_none_or(|bare| bare.parse::<Name>().is_err()) {
                        let message = format!("name/{name} is not the name of a disk or a domain");
                        return Err(Refusal::new(Class::Invalid, Reason::BadLockSet, message)
                            .hint("name/disk/NAME, name/domain/NAME"));
                    }
                }
            }
        }
        Ok(crate::tables::locks::joined(set))
    }

    /// Checks that a set that waited still names the right domains.
    fn check_session_set(&self, lock: &LockSet) -> Result<(), Refusal> {
        let requested: Vec<(Resource, Mode)> =
            lock.resources.iter().map(|(resource, mode)| (resource.clone(), *mode)).collect();
        if self.session_set(&requested)? == lock.resources {
            return Ok(());
        }
        Err(Refusal::new(Class::Precondition, Reason::OtherLocks, "the disk is now in another domain"))
    }

    /// Completes a session's wait. The request is refused if its resources changed in the meantime.
    pub(in crate::apply) fn granted_to_session(&mut self, context: &mut ApplyContext, lock: u64, session: u64) {
        let Some(held) = self.locks.get(&lock) else { return };
        let Err(cause) = self.check_session_set(held) else { return };
        let message = format!("the state changed during the wait for locks: {}", cause.message);
        let refusal = Refusal::new(Class::Precondition, Reason::ChangedWhileWaiting, message)
            .hint("check the current state (sdm disk list), then request the lock again");
        if let Some(mut row) = self.sessions.get(&session).cloned()
            && matches!(row.last_reply, Some(Reply::Lock { id, .. }) if id == lock)
        {
            row.last_reply = Some(Reply::Refused(refusal));
            self.put_session(row);
        }
        self.release(context, lock);
    }

    /// The session's lock set under which a transaction that needs `locks` runs. `None` if the transaction takes its
    /// own locks: the token of a set of only `user/` names proves only that the session is live.
    ///
    /// # Errors
    /// The token is stale, the set does not cover the locks, or another transaction runs under it.
    pub fn lock_under(&self, under: &Under, locks: &Resources) -> Result<Option<u64>, Refusal> {
        let lock = self.lock_of_token(under)?;
        let missing: Vec<_> =
            locks.iter().filter(|(resource, mode)| !covers(&lock.resources, resource, **mode)).collect();
        if missing.is_empty() {
            return match lock.txn {
                None => Ok(Some(lock.id)),
                Some(other) => Err(Refusal::new(
                    Class::Precondition,
                    Reason::TokenInUse,
                    format!(
                        "transaction {other} is already running{} under token {}, which allows one \
                             transaction at a time",
                        self.txns.get(&other).map(|txn| self.since(txn.began_ms)).unwrap_or_default(),
                        under.token
                    ),
                )
                .hint(format!("wait for it: sdm txn watch {other}; {NEW_ID}"))
                .blocker("transaction", other.to_string(), "runs under the same token")),
            };
        }
        let users_own = lock.resources.keys().all(|resource| matches!(resource, Resource::User(_)));
        if users_own && locks.keys().all(|resource| !lock.resources.contains_key(resource)) {
            return Ok(None);
        }
        let words: Vec<String> =
            missing.iter().map(|(resource, mode)| format!("{}:{mode}", self.resource_name(resource))).collect();
        let message = format!(
            "lock {} (token {}) does not cover this operation: it lacks {}",
            lock.id,
            under.token,
            words.join(", ")
        );
        let refusal = Refusal::new(Class::Precondition, Reason::TokenDoesNotCover, message);
        if !missing.iter().all(|(resource, _)| self.is_for_clients(resource)) {
            return Err(refusal
                .hint(format!("only the command itself can lock that resource: run it outside this lock; {NEW_ID}")));
        }
        Err(refusal.hint(format!(
            "acquire all locks at once: sdm lock acquire {} {} -- COMMAND; or release this lock first, so \
                 that the command takes its own locks; {NEW_ID}",
            self.format_lock_set(lock),
            words.join(" ")
        )))
    }

    /// Like [`Self::lock_under`]. A task's steps run under the client's lock, so the task takes only what that lacks.
    pub(crate) fn lock_for(&self, under: &Under, spec: &Spec, locks: &mut Resources) -> Result<Option<u64>, Refusal> {
        if spec.goal().is_none() {
            return self.lock_under(under, locks);
        }
        let held = self.lock_of_token(under)?;
        locks.retain(|resource, _| !held.resources.contains_key(resource));
        Ok(None)
    }

    /// Whether a client's lock set may include this resource.
    fn is_for_clients(&self, resource: &Resource) -> bool {
        match resource {
            Resource::Name(name) => name.starts_with("disk/") || name.starts_with("domain/"),
            Resource::Disk(id) => self.disks.contains(id),
            Resource::Domain(_) | Resource::User(_) => true,
        }
    }

    /// Checks that the transaction's token is still valid. The client may have lost its lock to another while the
    /// transaction waited. A lock that passed to a transaction stays valid, because no other client has taken it.
    pub(in crate::apply) fn check_token_valid(&self, txn: &Txn) -> Result<(), Refusal> {
        let (Some(token), Some(id)) = (txn.client_lock, txn.vouched_by) else { return Ok(()) };
        let lock = self.locks.get(&id);
        if lock.and_then(|lock| lock.granted).is_some_and(|granted| granted.token == token) {
            return Ok(());
        }
        Err(stale(token, &format!("lock {id} was lost while transaction {} was open", txn.id)))
    }

    pub(crate) fn lock_of_token(&self, under: &Under) -> Result<&LockSet, Refusal> {
        let stale = |why: String| stale(under.token, &why);
        let session = self
            .live_session(under.session)
            .map_err(|_| stale(format!("session {}, which held it, has ended", under.session.id)))?;
        let own = self.index.session_locks.get(&session.id);
        let held = own.into_iter().flat_map(|own| own.iter()).filter_map(|id| self.locks.get(&id));
        held.into_iter().find(|lock| lock.granted.is_some_and(|granted| granted.token == under.token)).ok_or_else(
            || match session.broken.last() {
                Some(broken) => stale(format!("lock {} was broken by {}: {}", broken.lock, broken.by, broken.reason)),
                None => stale(format!("session {} holds no lock with this token", session.id)),
            },
        )
    }

    /// All resources with their modes, in the syntax of `sdm lock acquire`.
    fn format_lock_set(&self, lock: &LockSet) -> String {
        let words = lock.resources.iter().map(|(resource, mode)| format!("{}:{mode}", self.resource_name(resource)));
        words.collect::<Vec<_>>().join(" ")
    }

    /// The 1-based position in the queue, or 0 if held. Counts at most `COUNTED_MAX` waiters per resource.
    #[must_use]
    pub fn wait_position(&self, lock: &LockSet) -> usize {
        if lock.granted.is_some() {
            return 0;
        }
        1 + self.index.lock_queues.before(lock, COUNTED_MAX).len()
    }

    /// The lock sets that wait for `lock`, in request order, at most `most` per resource.
    #[must_use]
    pub fn waiters_behind(&self, lock: &LockSet, most: usize) -> Vec<&LockSet> {
        self.index.lock_queues.behind(lock, most).iter().filter_map(|id| self.locks.get(id)).collect()
    }

    /// Counts at most `COUNTED_MAX` waiters per resource.
    #[must_use]
    pub fn waiter_count(&self, lock: &LockSet) -> usize {
        self.index.lock_queues.behind(lock, COUNTED_MAX).len()
    }

    /// The lock sets of a session, in the order of their requests.
    #[must_use]
    pub fn locks_of_session(&self, session: u64) -> Vec<&LockSet> {
        let own = self.index.session_locks.get(&session);
        own.into_iter().flat_map(|own| own.iter()).filter_map(|id| self.locks.get(&id)).collect()
    }

    /// The session that owns the lock set, if any.
    #[must_use]
    pub fn session_of(&self, lock: &LockSet) -> Option<u64> {
        match lock.owner {
            LockOwner::Session(id) => Some(id),
            LockOwner::Txn(_) => None,
        }
    }
}
