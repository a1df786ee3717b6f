//! Finds sessions and lock sets, and describes them for people.

use crate::command::SessionRef;
use crate::state::State;
use crate::tables::locks::LockSet;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::sessions::Holder;
use crate::tables::sessions::Session;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

fn expired(session: SessionRef) -> Refusal {
    Refusal::new(Class::Precondition, Reason::SessionExpired, format!("session {} has ended", session.id))
        .hint("open a new session; the old session's locks were released")
}

impl State {
    /// The session, if the reference has its current epoch.
    pub(crate) fn live_session(&self, session: SessionRef) -> Result<&Session, Refusal> {
        let found = self.sessions.get(&session.id).filter(|found| found.epoch == session.epoch);
        found.ok_or_else(|| expired(session))
    }

    /// The lock sets that hold or wait for a resource, holders first, each in the order of their requests.
    #[must_use]
    pub fn locks_at(&self, resource: &Resource) -> Vec<&LockSet> {
        let mut found: Vec<&LockSet> =
            self.index.lock_queues.at(resource).into_iter().filter_map(|id| self.locks.get(&id)).collect();
        found.sort_by_key(|lock| (lock.granted.is_none(), lock.id));
        found
    }

    /// Whether the domain is locked exclusively, as for a deletion or a detach.
    #[must_use]
    pub fn is_domain_locked(&self, domain: DomainId) -> bool {
        // Feature level 1 never locks a domain exclusively.
        self.index.lock_queues.is_held_exclusively(&Resource::Domain(domain))
    }

    /// The first `BLOCKERS_SHOWN` lock sets that block `requested`.
    #[must_use]
    pub fn lock_blockers(&self, requested: &LockSet) -> Vec<u64> {
        self.index.lock_queues.blockers(requested, crate::tables::locks::BLOCKERS_SHOWN)
    }

    /// Like `lock_blockers`, but omits the lock sets in `but`, which end before `requested` is granted.
    pub(crate) fn lock_blockers_except(&self, requested: &LockSet, but: &[(u64, TxnId)]) -> Vec<u64> {
        let but: BTreeSet<u64> = but.iter().map(|(lock, _)| *lock).collect();
        let mut found = self.index.lock_queues.blockers(requested, crate::tables::locks::BLOCKERS_SHOWN + but.len());
        found.retain(|lock| !but.contains(lock));
        found.truncate(crate::tables::locks::BLOCKERS_SHOWN);
        found
    }

    #[must_use]
    pub fn is_blocked(&self, requested: &LockSet) -> bool {
        self.index.lock_queues.block(requested)
    }

    /// A resource as users name it.
    #[must_use]
    pub fn resource_name(&self, resource: &Resource) -> String {
        match resource {
            Resource::Domain(id) => {
                self.domains.get(id).map_or_else(|| resource.to_string(), |domain| format!("domain/{}", domain.name))
            }
            Resource::Disk(id) => {
                self.disks.get(id).map_or_else(|| resource.to_string(), |disk| format!("disk/{}", disk.name))
            }
            Resource::Name(_) | Resource::User(_) => resource.to_string(),
        }
    }

    /// The first few resources of a lock set, as users name them.
    #[must_use]
    pub fn describe_lock_resources(&self, lock: &LockSet) -> String {
        const SHOWN: usize = 3;
        let mut words: Vec<String> =
            lock.resources.keys().take(SHOWN).map(|resource| self.resource_name(resource)).collect();
        if lock.resources.len() > SHOWN {
            words.push(format!("{} more", lock.resources.len() - SHOWN));
        }
        words.join(", ")
    }

    #[must_use]
    pub fn describe_lock_owner(&self, lock: &LockSet) -> String {
        match lock.owner {
            LockOwner::Txn(id) => format!("transaction {id}, {}", lock.why),
            LockOwner::Session(id) => match self.sessions.get(&id).map(|session| &session.holder) {
                Some(Holder::Client(label)) if !label.is_empty() => {
                    let why = if lock.why.is_empty() { String::new() } else { format!(", {}", lock.why) };
                    format!("session {id} ({label}{why})")
                }
                _ => format!("session {id}, {}", lock.why),
            },
        }
    }

    /// Describes the owners of the first few lock sets.
    pub(crate) fn describe_locks(&self, locks: &[u64]) -> String {
        let named = locks.iter().take(3).filter_map(|id| self.locks.get(id));
        let mut words: Vec<String> =
            named.map(|lock| format!("{} (lock {})", self.describe_lock_owner(lock), lock.id)).collect();
        if locks.len() > words.len() {
            words.push(format!("{} more", locks.len() - words.len()));
        }
        words.join(", ")
    }

    /// Whether a lock set is held or waiting, and for how many seconds.
    pub(crate) fn lock_state_and_age(&self, lock: &LockSet) -> (&'static str, u64) {
        let (state, since) = lock.granted.map_or(("asked for", lock.requested_ms), |granted| ("held", granted.at_ms));
        (state, self.meta.clock_ms.saturating_sub(since) / 1000)
    }

    /// The refusal for a lock conflict, with each blocker's owner and age.
    #[must_use]
    pub fn locked_refusal(&self, what: &str, blockers: &[u64]) -> Refusal {
        let message = format!("cannot {what}: it is locked by {}", self.describe_locks(blockers));
        let hint = match blockers.first() {
            Some(first) => {
                format!(
                    "wait for the lock (--wait-lock 5m), or see its holder and the safe options: sdm lock \
                         explain {first}"
                )
            }
            None => "wait for the lock (--wait-lock 5m), or inspect it: sdm lock list, sdm txn list --open".to_owned(),
        };
        let mut refusal = Refusal::new(Class::Precondition, Reason::Locked, message).hint(hint);
        for lock in blockers.iter().filter_map(|id| self.locks.get(id)) {
            let (state, seconds) = self.lock_state_and_age(lock);
            let what = format!(", on {}", self.describe_lock_resources(lock));
            refusal = refusal.blocker(
                "lock",
                lock.id.to_string(),
                format!("{state} for {seconds} s by {}{what}", self.describe_lock_owner(lock)),
            );
        }
        refusal
    }
}
