//! Compares a member's lock list with the clients' records. Every lock that was granted and not released must be listed
//! with its token. Any other lock must come from a request whose outcome is unknown.

use super::LIST_TIMEOUT;
use crate::history::Grant;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::PendingRequest;
use crate::history::Record;
use crate::history::RequestKind;
use crate::history::SessionRecord;
use crate::workload::Endpoints;
use sdm_client::services::locks;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    session: u64,
    grant: Grant,
}

/// Lists all locks that sessions hold.
pub async fn list(member: &Endpoints) -> Result<Vec<Listed>, String> {
    let call = |channel, page| async move { locks(channel).list_locks(v1::ListLocksRequest { page }).await };
    let all = member.list(LIST_TIMEOUT, call, |list| (list.items, list.page)).await.map_err(|why| why.to_string())?;
    let of_sessions = all.iter().filter(|lock| lock.owner_kind == "session");
    of_sessions.map(|lock| listed(lock).ok_or_else(|| format!("malformed lock: {lock:?}"))).collect()
}

fn listed(lock: &v1::Lock) -> Option<Listed> {
    let token: Token = lock.token.parse().ok()?;
    let [resource] = lock.resources.as_slice() else { return None };
    let grant = Grant { lock: lock.id.clone(), token, resource: resource.resource.clone() };
    Some(Listed { session: lock.owner_id.parse().ok()?, grant })
}

/// Records violations, and resolves each unknown request that can no longer take effect.
pub fn compare(history: &History, listed: &[Listed]) {
    let mut record = history.record();
    let mut seen = BTreeSet::new();
    for lock in listed {
        seen.insert(lock.grant.lock.clone());
        let owner = record
            .sessions
            .iter()
            .position(|session_record| session_record.session.is_some_and(|key| key.id == lock.session));
        match owner {
            Some(client) => look_at(&mut record, client, &lock.grant),
            None => {
                let closed = record.closed.contains(&lock.session);
                let why = if closed { "a closed session" } else { "an unknown session" };
                record.violated(Guarantee::NoPhantom, format!("{:?} is held by {why}, {}", lock.grant, lock.session));
            }
        }
        record.counts.compared += 1;
    }
    for client in 0..record.sessions.len() {
        look_for_lost(&mut record, client, &seen);
    }
}

/// Checks a listed lock of this client.
fn look_at(record: &mut Record, client: usize, grant: &Grant) {
    let Some(session_record) = record.sessions.get_mut(client) else { return };
    if let Some(known) = session_record.held.get(&grant.lock) {
        if known != grant {
            let what = format!("client {client} was granted {known:?}, but the list shows {grant:?}");
            record.violated(Guarantee::Tokens, what);
        }
        return;
    }
    // A client may request a lock that it still holds. That request is refused, so the listed lock is the one that it
    // tried to release.
    let given_back = session_record
        .open
        .iter()
        .position(|pending| matches!(&pending.requested, RequestKind::Release(held) if held == grant));
    let asked_for = |pending: &PendingRequest| matches!(&pending.requested, RequestKind::Acquire { resource, .. } if *resource == grant.resource);
    let requested = given_back.or_else(|| session_record.open.iter().position(asked_for));
    let Some(at) = requested else {
        let what = format!("client {client} holds {grant:?}, which it released or never requested");
        record.violated(Guarantee::NoPhantom, what);
        return;
    };
    if !is_settled(session_record, at) {
        return;
    }
    let pending = session_record.open.swap_remove(at);
    session_record.held.insert(grant.lock.clone(), grant.clone());
    match pending.requested {
        RequestKind::Acquire { floor, .. } => record.granted(client, grant, floor),
        RequestKind::Release(_) if crate::history::is_shared(&grant.resource) => {
            record.shared.insert(grant.resource.clone(), client);
        }
        RequestKind::Release(_) => {}
    }
}

/// Whether this pending request can no longer take effect.
fn is_settled(session_record: &SessionRecord, at: usize) -> bool {
    session_record.open.get(at).is_some_and(|pending| pending.sequence < session_record.answered)
}

/// Reports this client's locks that are missing from the list.
fn look_for_lost(record: &mut Record, client: usize, seen: &BTreeSet<String>) {
    let Some(session_record) = record.sessions.get_mut(client) else { return };
    let answered = session_record.answered;
    // Any settled request that took effect was listed, and is now in `held`.
    session_record.open.retain(|pending| pending.sequence >= answered);
    let lost: Vec<Grant> = session_record.held.values().filter(|grant| !seen.contains(&grant.lock)).cloned().collect();
    session_record.held.retain(|lock, _| seen.contains(lock));
    for grant in lost {
        let what = format!("client {client} was granted {grant:?}, but the lock is missing");
        record.violated(Guarantee::Kept, what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::PendingRequest;

    fn grant(index: u64) -> Grant {
        let token = Token { epoch: 1, index, ordinal: 0 };
        Grant { lock: index.to_string(), token, resource: format!("user/{index}") }
    }

    fn history_with(held: &[u64], open: &[PendingRequest], answered: u64) -> History {
        let history = History::new(1);
        let session_record = SessionRecord {
            session: Some(v1::SessionKey { id: 9, epoch: 9 }),
            held: held.iter().map(|index| (index.to_string(), grant(*index))).collect(),
            open: open.to_vec(),
            answered,
            last: None,
        };
        history.record().sessions = vec![session_record];
        history
    }

    fn broken(history: &History, listed: &[u64]) -> Vec<Guarantee> {
        let listed: Vec<Listed> = listed.iter().map(|index| Listed { session: 9, grant: grant(*index) }).collect();
        compare(history, &listed);
        history.violations().iter().map(|violation| violation.guarantee).collect()
    }

    fn acquire(sequence: u64, index: u64) -> PendingRequest {
        let requested = RequestKind::Acquire { resource: format!("user/{index}"), floor: Token::default() };
        PendingRequest { sequence, requested }
    }

    fn release(sequence: u64, index: u64) -> PendingRequest {
        PendingRequest { sequence, requested: RequestKind::Release(grant(index)) }
    }

    #[test]
    fn granted_and_listed_lock_is_accepted() {
        assert_eq!(broken(&history_with(&[1, 2], &[], 2), &[1, 2]), []);
    }

    #[test]
    fn missing_lock_is_reported_lost() {
        assert_eq!(broken(&history_with(&[1, 2], &[], 2), &[1]), [Guarantee::Kept]);
    }

    #[test]
    fn released_but_listed_lock_is_a_phantom() {
        assert_eq!(broken(&history_with(&[1], &[], 2), &[1, 2]), [Guarantee::NoPhantom]);
    }

    #[test]
    fn lock_of_an_unknown_session_is_a_phantom() {
        let history = history_with(&[], &[], 0);
        compare(&history, &[Listed { session: 8, grant: grant(1) }]);
        assert_eq!(history.violations().len(), 1);
    }

    #[test]
    fn any_outcome_of_an_unknown_request_is_accepted() {
        for listed in [&[][..], &[5]] {
            assert_eq!(broken(&history_with(&[], &[acquire(3, 5)], 2), listed), []);
            assert_eq!(broken(&history_with(&[], &[release(3, 5)], 2), listed), []);
        }
    }

    #[test]
    fn unknown_request_settled_by_a_later_response_keeps_its_outcome() {
        let history = history_with(&[], &[acquire(3, 5), release(4, 6)], 7);
        assert_eq!(broken(&history, &[5, 6]), []);
        assert_eq!(broken(&history, &[]), [Guarantee::Kept, Guarantee::Kept]);
        let history = history_with(&[], &[acquire(3, 5)], 7);
        assert_eq!(broken(&history, &[]), []);
        assert_eq!(broken(&history, &[5]), [Guarantee::NoPhantom]);
    }

    #[test]
    fn changed_token_is_detected() {
        let history = history_with(&[1], &[], 2);
        let mut other = grant(1);
        other.token.index = 7;
        compare(&history, &[Listed { session: 9, grant: other }]);
        assert_eq!(history.violations().len(), 1);
    }
}
