//! Derives sessions from a history: the earliest time at which each lease can expire, and the latest at which its
//! requests can take effect.

use super::intervals::Ends;
use super::intervals::before;
use super::intervals::place;
use crate::history::Event;
use crate::history::Operation;
use crate::history::Outcome;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
struct Session {
    ttl_ns: Option<u64>,
    /// When the newest acknowledged renewal was sent.
    renewed: u64,
    /// The first acknowledged close. A refused keepalive does not count, because the expiry may still need a majority.
    closed: Option<usize>,
    /// The sequence number and completion position of each answered request.
    answered: Vec<(u64, usize)>,
}

#[derive(Clone, Debug, Default)]
pub struct Leases(BTreeMap<String, Session>);

/// An operation's session. Without one, its process acts as a session that never expires.
pub fn session_of(operation: &Operation) -> String {
    operation.requested_str("session").unwrap_or_else(|| format!("of {}", operation.process))
}

fn sequence_of(operation: &Operation) -> Option<u64> {
    operation.requested.get("sequence").and_then(serde_json::Value::as_u64)
}

impl Leases {
    pub fn of(operations: &[Operation]) -> Self {
        let mut sessions: BTreeMap<String, Session> = BTreeMap::new();
        for operation in operations {
            let done = operation.is_done();
            match operation.f.as_str() {
                "open" if done => {
                    if let Some(id) = operation.result_str("session") {
                        let session = sessions.entry(id).or_default();
                        let ttl_ms = operation.result().and_then(|response| response.get("ttl_ms")?.as_u64());
                        session.ttl_ns = ttl_ms.map(|ms| ms.saturating_mul(1_000_000));
                        session.renewed = session.renewed.max(operation.time);
                    }
                }
                "keepalive" if done => {
                    let session = sessions.entry(session_of(operation)).or_default();
                    session.renewed = session.renewed.max(operation.time);
                }
                "close" if done => {
                    let session = sessions.entry(session_of(operation)).or_default();
                    session.closed = session.closed.or(operation.completed);
                }
                "acquire" | "release" if !matches!(operation.outcome, Outcome::Unknown(_)) => {
                    if let (Some(sequence), Some(at)) = (sequence_of(operation), operation.completed) {
                        sessions.entry(session_of(operation)).or_default().answered.push((sequence, at));
                    }
                }
                _ => {}
            }
        }
        Self(sessions)
    }

    /// The interval in which the cluster may expire this session. It starts one lease after the newest acknowledged
    /// renewal was sent. `None` if that is beyond the history, the lease is unknown, or the session was closed first.
    pub fn runs_out(&self, session: &str, events: &[Event]) -> Option<(u64, Ends)> {
        let session = self.0.get(session)?;
        let lapsed = session.renewed.saturating_add(session.ttl_ns?);
        let first = events.partition_point(|event| event.time < lapsed);
        match session.closed {
            Some(closed) if closed < first => None,
            Some(closed) => Some((before(first), Ends::LapsesAt(place(closed)))),
            None => (first < events.len()).then(|| (before(first), Ends::Never)),
        }
    }

    /// Until when an operation may take effect. An unknown one lapses when its session is closed, or when a later
    /// request of the session is answered.
    pub fn ends(&self, operation: &Operation) -> Ends {
        if !matches!(operation.outcome, Outcome::Unknown(_)) {
            return operation.completed.map_or(Ends::Never, |at| Ends::At(place(at)));
        }
        let Some(session) = self.0.get(&session_of(operation)) else { return Ends::Never };
        let own = sequence_of(operation);
        let later = session.answered.iter().filter(|(sequence, _)| own.is_some_and(|own| *sequence > own));
        let closed = session.closed.filter(|at| *at > operation.invoked);
        match later.map(|(_, at)| *at).chain(closed).min() {
            Some(at) => Ends::LapsesAt(place(at)),
            None => Ends::Never,
        }
    }
}
