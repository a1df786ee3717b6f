//! Converts a lock set to its API message, with its holder and the locks that it waits for.

use super::work::transaction::current_work;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::sessions::Holder;
use sdm_state::tables::sessions::Session;

/// The most blockers that are listed. A queue can be as long as the lock table.
const BLOCKERS_MAX: usize = 32;

pub(crate) fn lock(state: &State, lock: &LockSet, now_ms: u64) -> v1::Lock {
    let since_ms = lock.granted.map_or(lock.requested_ms, |granted| granted.at_ms);
    let (owner_kind, owner_id) = match lock.owner {
        Owner::Txn(id) => ("transaction", id.to_string()),
        Owner::Session(id) => ("session", id.to_string()),
    };
    v1::Lock {
        id: lock.id.to_string(),
        token: lock.granted.map(|granted| granted.token.to_string()).unwrap_or_default(),
        resources: lock
            .resources
            .iter()
            .map(|(resource, mode)| v1::LockedResource { resource: resource.to_string(), mode: mode.to_string() })
            .collect(),
        state: state_name(state, lock).to_owned(),
        owner_kind: owner_kind.to_owned(),
        owner_id,
        why: lock.why.to_string(),
        since_ms,
        age_ms: now_ms.saturating_sub(since_ms),
        deadline_ms: if lock.granted.is_some() { 0 } else { lock.deadline_ms },
        blockers: blockers(state, lock),
        holder: holder(state, lock),
        wait_position: u32::try_from(state.wait_position(lock)).unwrap_or(u32::MAX),
        waiters: u32::try_from(state.waiter_count(lock)).unwrap_or(u32::MAX),
        session_epoch: session(state, lock).map_or(0, |session| session.epoch),
        under_transaction_id: lock.txn.map(|txn| txn.to_string()).unwrap_or_default(),
        names: lock.resources.keys().map(|resource| state.resource_name(resource)).collect(),
    }
}

fn session<'a>(state: &'a State, lock: &LockSet) -> Option<&'a Session> {
    state.sessions.get(&state.session_of(lock)?)
}

/// One of `held`, `waiting`, `stale` and `fencing`.
pub(crate) fn state_name(state: &State, lock: &LockSet) -> &'static str {
    let txn = match lock.owner {
        _ if lock.granted.is_none() => return "waiting",
        Owner::Session(_) => return "held",
        Owner::Txn(id) => state.txns.get(&id),
    };
    match txn {
        Some(txn) if txn.phase_name() == "fencing" => "fencing",
        Some(txn) if current_work(state, txn).is_some_and(|work| work.attempt.is_none()) => "stale",
        _ => "held",
    }
}

/// Describes the owner: a transaction and its initiator, or a session and its client.
pub(crate) fn holder(state: &State, lock: &LockSet) -> String {
    match lock.owner {
        Owner::Session(id) => match session(state, lock).map(|session| &session.holder) {
            Some(Holder::Client(label)) if !label.is_empty() => format!("session {id} of {label}"),
            _ => format!("session {id}"),
        },
        Owner::Txn(id) => match state.txns.get(&id).map(|txn| txn.initiator.as_str()) {
            Some(initiator) if !initiator.is_empty() => format!("transaction {id} by {initiator}"),
            _ => format!("transaction {id}"),
        },
    }
}

/// What a waiting lock set waits for.
fn blockers(state: &State, lock: &LockSet) -> Vec<v1::Blocker> {
    if lock.granted.is_some() {
        return Vec::new();
    }
    let blockers = state.lock_blockers(lock);
    let named = blockers.iter().take(BLOCKERS_MAX).filter_map(|id| state.locks.get(id));
    named
        .map(|other| v1::Blocker {
            kind: "lock".to_owned(),
            id: other.id.to_string(),
            description: format!(
                "{} by {}",
                if other.granted.is_some() { "held" } else { "requested earlier" },
                state.describe_lock_owner(other)
            ),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn waiting_lock_set_shows_blocker_and_age() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let deleter = sample.begin_delete("web-01");
        sample.pass(3_000);
        let now_ms = sample.state.meta.clock_ms;
        let locks: Vec<v1::Lock> = sample.state.locks.values().map(|row| lock(&sample.state, row, now_ms)).collect();
        let [held, waiting] = locks.as_slice() else { panic!("two lock sets, not {locks:?}") };
        assert_eq!((held.state.as_str(), held.owner_id.as_str()), ("held", mover.to_string().as_str()));
        assert!(!held.token.is_empty() && held.blockers.is_empty() && held.deadline_ms == 0);
        assert_eq!((waiting.state.as_str(), waiting.owner_id.as_str()), ("waiting", deleter.to_string().as_str()));
        assert!(waiting.token.is_empty() && waiting.deadline_ms > 0 && waiting.age_ms >= 3_000);
        let [blocker] = waiting.blockers.as_slice() else { panic!("one blocker, not {:?}", waiting.blockers) };
        assert_eq!((blocker.kind.as_str(), &blocker.id), ("lock", &held.id));
        assert!(blocker.description.contains("move disk web-01"), "{}", blocker.description);
        let modes: Vec<&str> = held.resources.iter().map(|resource| resource.mode.as_str()).collect();
        assert_eq!(modes, ["IX", "IX", "X"]);
    }
}
