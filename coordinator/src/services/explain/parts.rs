//! Building blocks of explanations: links, facts, suggestions and recent events.

use crate::present;
use sdm_proto::ids::TxnId;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::events::reason_suffix;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::work::Attempt;

/// The number of recent events in an explanation.
const EVENTS_SHOWN: usize = 8;

/// The longest list in an explanation.
pub(super) const NAMED_MAX: usize = 32;

/// The parts that most explanations start with. `name` selects the recent events.
pub(super) fn outline(state: &State, kind: &str, id: impl ToString, name: String) -> v1::Explanation {
    let events = events(state, std::slice::from_ref(&name), None);
    v1::Explanation { kind: kind.to_owned(), id: id.to_string(), name, events, ..Default::default() }
}

pub(super) trait ExplanationExt {
    fn add_fact(&mut self, name: &str, value: impl Into<String>);
    fn suggest(&mut self, text: impl Into<String>, command: impl Into<String>);
}

impl ExplanationExt for v1::Explanation {
    fn add_fact(&mut self, name: &str, value: impl Into<String>) {
        self.facts.push(fact(name, value));
    }

    fn suggest(&mut self, text: impl Into<String>, command: impl Into<String>) {
        self.ways_out.push(suggestion(text, command));
    }
}

/// A link without state, time or text.
pub(super) fn link(role: &str, kind: &str, id: impl ToString, name: impl ToString) -> v1::ExplainedLink {
    v1::ExplainedLink {
        role: role.to_owned(),
        kind: kind.to_owned(),
        id: id.to_string(),
        name: name.to_string(),
        ..Default::default()
    }
}

pub(super) fn fact(name: &str, value: impl Into<String>) -> v1::ExplainedFact {
    v1::ExplainedFact { name: name.to_owned(), value: value.into() }
}

pub(super) fn suggestion(text: impl Into<String>, command: impl Into<String>) -> v1::WayOut {
    v1::WayOut { text: text.into(), command: command.into() }
}

/// The suggestion for a hint that may end with a command.
pub(super) fn suggestion_from(hint: &str) -> v1::WayOut {
    match hint.rsplit_once(": sdm ") {
        Some((text, command)) => suggestion(text, format!("sdm {command}")),
        None => suggestion(hint, ""),
    }
}

pub(super) fn seconds(now_ms: u64, since_ms: u64) -> u64 {
    now_ms.saturating_sub(since_ms) / 1000
}

pub(super) fn lock_link(state: &State, role: &str, lock: &LockSet) -> v1::ExplainedLink {
    v1::ExplainedLink {
        state: present::lock_state(state, lock).to_owned(),
        since_ms: lock.granted.map_or(lock.requested_ms, |granted| granted.at_ms),
        position: u32::try_from(state.wait_position(lock)).unwrap_or(u32::MAX),
        text: format!("{}, {}: {}", state.describe_lock_resources(lock), present::holder(state, lock), lock.why),
        ..link(role, "lock", lock.id, format!("lock/{}", lock.id))
    }
}

pub(super) fn txn_link(state: &State, role: &str, id: TxnId) -> v1::ExplainedLink {
    let Some(txn) = state.txns.get(&id) else { return link(role, "transaction", id, format!("txn/{id}")) };
    let by = if txn.initiator.is_empty() { String::new() } else { format!(", by {}", txn.initiator) };
    v1::ExplainedLink {
        state: txn.phase_name().to_owned(),
        since_ms: txn.began_ms,
        text: format!("{}{by}{}", txn.summary, reason_suffix(&txn.reason)),
        ..link(role, "transaction", id, format!("txn/{id}"))
    }
}

/// A link to an operator's request that lasts until it is revoked, such as a hold. The caller passes the text, because
/// the transaction may no longer be retained.
pub(super) fn admin_request_link(role: &str, txn: TxnId, since_ms: u64, text: String) -> v1::ExplainedLink {
    v1::ExplainedLink { since_ms, text, ..link(role, "transaction", txn, format!("txn/{txn}")) }
}

/// Links to the workers of an attempt and their sessions.
pub(super) fn worker_links(state: &State, attempt: &Attempt) -> Vec<v1::ExplainedLink> {
    let mut links = Vec::new();
    let mut ids = vec![("at", attempt.worker)];
    ids.extend(attempt.source_worker.map(|source| ("pulls from", source)));
    for (role, id) in ids {
        let Some(worker) = state.workers.get(&id) else { continue };
        let live = worker.is_live();
        links.push(v1::ExplainedLink {
            state: if live { "live" } else { "lost" }.to_owned(),
            since_ms: worker.since_ms,
            text: format!("at {}", worker.identity.address),
            ..link(role, "worker", id, format!("worker/{}", worker.identity.name))
        });
        let Some(session) = worker.last_session() else { continue };
        let state_word = match (live, state.fenced(id, session)) {
            (true, _) => "live",
            (false, true) => "ended, fenced",
            (false, false) => "ended, not fenced",
        };
        let since_ms = if live { state.sessions.get(&session).map_or(0, |row| row.opened_ms) } else { worker.since_ms };
        links.push(v1::ExplainedLink {
            state: state_word.to_owned(),
            since_ms,
            text: format!("worker lease; process {}, boot {}", worker.identity.process_nonce, worker.identity.boot_id),
            ..link("lease", "session", session, format!("session/{session}"))
        });
    }
    links
}

/// The storage layer of a piece of work: the lease as sanlock names it, its holder, and the outlook for fencing.
pub(super) fn lease_facts(lease: &v1::StorageLease) -> [v1::ExplainedFact; 2] {
    [fact("sanlock", lease.sanlock_name()), fact("lease holder", lease.description.clone())]
}

/// The latest events of these objects or of this transaction.
pub(super) fn events(state: &State, objects: &[String], txn: Option<TxnId>) -> Vec<v1::ClusterEvent> {
    let concerns = |event: &&sdm_state::tables::events::Event| {
        objects.contains(&event.object) || (txn.is_some() && event.txn == txn)
    };
    let mut last: Vec<v1::ClusterEvent> =
        state.events.values().rev().filter(concerns).take(EVENTS_SHOWN).map(present::event).collect();
    last.reverse();
    last
}
