//! Splits a history that is too long to check at once, at the moments when all clients are paused. Each chunk starts
//! with the earlier events that still matter: held locks, and requests that may still take effect.

use super::event::Event;
use super::operation::Operation;
use super::operation::Outcome;
use super::operation::pair;
use super::record::RequestKind;
use super::record::SessionRecord;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The start of the current chunk.
#[derive(Debug, Default)]
pub struct Chunk {
    /// The index of its first event.
    first: u64,
    /// The earlier events that still matter.
    before: Vec<Event>,
    /// An earlier chunk overflowed the event buffer, so its effects are unknown.
    is_lost: bool,
}

impl Chunk {
    /// The events to check, or `None` if some have been dropped from `newest`.
    pub fn events<'e>(&self, newest: impl Iterator<Item = &'e Event>) -> Option<Vec<Event>> {
        if self.is_lost {
            return None;
        }
        let mut events = self.before.clone();
        for event in newest.filter(|event| event.index >= self.first) {
            let last = events.last().filter(|last| last.index >= self.first).map_or(self.first, |last| last.index + 1);
            if event.index != last {
                return None;
            }
            events.push(event.clone());
        }
        Some(events)
    }

    /// The chunk that follows these events. All clients must be paused.
    pub fn after(events: Option<&[Event]>, next: u64, sessions: &[SessionRecord]) -> Self {
        let Some(events) = events else { return Self { is_lost: true, ..Self::default() } };
        // The checker reports events that do not pair.
        let operations = pair(events).unwrap_or_default();
        let matters = Relevance::of(&operations, sessions);
        let kept = operations.iter().filter(|operation| matters.keeps(operation));
        let places: BTreeSet<usize> =
            kept.flat_map(|kept| std::iter::once(kept.invoked).chain(kept.completed)).collect();
        let before = places.into_iter().filter_map(|place| events.get(place).cloned()).collect();
        Self { first: next, before, is_lost: false }
    }
}

/// Decides which past operations still matter.
struct Relevance {
    /// The ids of held locks.
    held: BTreeSet<String>,
    /// Resources whose holder, or the request that acquired them, is unknown.
    unsure: BTreeSet<String>,
    /// The position of each session's newest renewal.
    renewed: BTreeMap<String, usize>,
}

impl Relevance {
    fn of(operations: &[Operation], sessions: &[SessionRecord]) -> Self {
        let granted: BTreeSet<String> =
            operations.iter().filter(|one| one.f == "acquire").filter_map(|one| one.result_str("lock")).collect();
        let grants = || sessions.iter().flat_map(|session_record| session_record.held.values());
        let pending_resources =
            sessions.iter().flat_map(|session_record| &session_record.open).map(|pending| match &pending.requested {
                RequestKind::Acquire { resource, .. } => resource.clone(),
                RequestKind::Release(grant) => grant.resource.clone(),
            });
        let unreported = grants().filter(|grant| !granted.contains(&grant.lock)).map(|grant| grant.resource.clone());
        let renewals = operations.iter().filter(|one| one.f == "keepalive" && one.is_done());
        Self {
            held: grants().map(|grant| grant.lock.clone()).collect(),
            unsure: pending_resources.chain(unreported).collect(),
            renewed: renewals.filter_map(|one| Some((one.requested_str("session")?, one.invoked))).collect(),
        }
    }

    fn keeps(&self, operation: &Operation) -> bool {
        match operation.f.as_str() {
            // These are few, and a close releases all locks of its session.
            "open" | "close" => true,
            "keepalive" => {
                let newest = operation.requested_str("session").and_then(|session| self.renewed.get(&session).copied());
                operation.completed.is_none() || newest == Some(operation.invoked)
            }
            "acquire" | "release" if self.unsure.contains(&operation.key) => true,
            "acquire" => operation.result_str("lock").is_some_and(|lock| self.held.contains(&lock)),
            // These are few too, and a disk's state depends on all of them.
            "create" | "move" => !matches!(operation.outcome, Outcome::Failed(_)),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Grant;
    use crate::history::Kind;
    use crate::history::Process;
    use sdm_proto::token::Token;
    use serde_json::Value;
    use serde_json::json;

    fn events(lines: &[(Kind, &str, &str, &str, Value)]) -> Vec<Event> {
        let event = |(index, (kind, process, f, key, value)): (usize, &(Kind, &str, &str, &str, Value))| Event {
            index: index as u64,
            time: index as u64,
            kind: *kind,
            process: Process::of(process),
            f: (*f).to_owned(),
            key: (*key).to_owned(),
            value: value.clone(),
        };
        lines.iter().enumerate().map(event).collect()
    }

    #[test]
    fn chunk_starts_with_held_locks_and_unknown_outcomes() {
        let requested = |sequence: u64| json!({ "session": 9, "sequence": sequence });
        let all = events(&[
            (Kind::Invoke, "1", "acquire", "user/kept", requested(1)),
            (Kind::Ok, "1", "acquire", "user/kept", json!({ "lock": "4", "token": "1-4-0" })),
            (Kind::Invoke, "1", "acquire", "user/gone", requested(2)),
            (Kind::Ok, "1", "acquire", "user/gone", json!({ "lock": "5", "token": "1-5-0" })),
            (Kind::Invoke, "1", "release", "user/gone", json!({ "session": 9, "sequence": 3, "lock": "5" })),
            (Kind::Ok, "1", "release", "user/gone", Value::Null),
        ]);
        let token = Token { epoch: 1, index: 4, ordinal: 0 };
        let grant = Grant { lock: "4".into(), token, resource: "user/kept".into() };
        let session_record = SessionRecord { held: BTreeMap::from([("4".into(), grant)]), ..SessionRecord::default() };
        let chunk = Chunk::after(Some(&all), 6, &[session_record]);
        let later = Event { index: 6, ..all[0].clone() };
        let given: Vec<u64> = chunk.events([&later].into_iter()).unwrap().iter().map(|event| event.index).collect();
        assert_eq!(given, [0, 1, 6]);
        let too_late = Event { index: 7, ..later };
        assert_eq!(chunk.events([&too_late].into_iter()), None, "the event before it was dropped");
    }
}
