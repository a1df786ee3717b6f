//! The in-memory record of a run: what each client expects, the violations, and the most recent events.
//!
//! An operation is acknowledged if it got a response, refused if the state machine rejected it, and unknown otherwise.
//! Either outcome of an unknown operation is valid until the cluster shows which occurred.

use super::chunk::Chunk;
use super::event::Event;
use super::event::Kind;
use super::event::Process;
use super::lines::write_event;
use sdm_proto::token::Token;
use sdm_proto::wire::v1::SessionKey;
use std::collections::BTreeMap;
use std::collections::HashSet;
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Enough for at least the last minute of a run.
const EVENTS_MAX: usize = 100_000;

/// How many transaction outcomes are verified. The cluster retains 10,000 across all clients.
const TXNS_MAX: usize = 6_000;

/// How many no-op outcomes are verified. The cluster retains 1,000.
const NOOPS_MAX: usize = 600;

/// One bug usually causes many violations, so only the first are kept.
const VIOLATIONS_MAX: usize = 50;

/// A guarantee of the cluster. The variant names appear in histories and reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// Acknowledged changes are not lost.
    Kept,
    /// Everything that exists was requested, and deleted things stay deleted.
    NoPhantom,
    /// Tokens increase and are unique, and a lock has one holder.
    Tokens,
    /// A repeated request gets the recorded response.
    Idempotent,
    /// A member can reopen its data directory.
    Opens,
    /// The cluster resumes service in time.
    Serves,
    /// Members at the same index have the same state.
    EqualStates,
    /// An attempt changes only the storage that it owns.
    Fenced,
    /// The history is linearizable.
    Linearizable,
}

/// A promise that was broken, and how it was seen.
#[derive(Clone, Debug)]
pub struct Violation {
    pub guarantee: Guarantee,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.guarantee, self.what)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub lock: String,
    pub token: Token,
    pub resource: String,
}

/// A lock request whose outcome is unknown.
#[derive(Clone, Debug)]
pub struct PendingRequest {
    /// The request cannot take effect once a later sequence number is acknowledged.
    pub sequence: u64,
    pub requested: RequestKind,
}

#[derive(Clone, Debug)]
pub enum RequestKind {
    Acquire {
        resource: String,
        /// The newest token known when the request was sent.
        floor: Token,
    },
    Release(Grant),
}

/// A request that may be repeated, with its sequence number and the grant that it concerned.
#[derive(Clone, Debug)]
pub enum Repeatable {
    Acquire(u64, Grant),
    Release(u64, Grant),
}

impl Repeatable {
    pub fn sequence(&self) -> u64 {
        match self {
            Repeatable::Acquire(sequence, _) | Repeatable::Release(sequence, _) => *sequence,
        }
    }
}

/// What one lock client knows about its session.
#[derive(Clone, Debug, Default)]
pub struct SessionRecord {
    pub session: Option<SessionKey>,
    /// Held locks by id.
    pub held: BTreeMap<String, Grant>,
    /// Requests whose outcome is unknown.
    pub open: Vec<PendingRequest>,
    /// The sequence number of the last answered request.
    pub answered: u64,
    /// That request, if no other has been sent since.
    pub last: Option<Repeatable>,
}

/// A transaction whose outcome a client has seen.
#[derive(Clone, Debug)]
pub struct KnownTxn {
    pub id: String,
    pub name: String,
    /// `committed`, `aborted` or `refused`.
    pub phase: String,
    /// The reason code, or empty if it committed.
    pub reason: String,
    /// The log index of its last change, once known.
    pub revision: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Operations that got a response, including refusals.
    pub acknowledged: u64,
    /// Operations that were abandoned without a response.
    pub unknown: u64,
    /// Operations that needed more than one attempt.
    pub repeated: u64,
    /// Comparisons of an acknowledged operation with a member's later state.
    pub compared: u64,
    /// Operations that were linearized.
    pub ordered: u64,
    /// Chunks of the history that were checked.
    pub chunks: u64,
    /// Chunks in which some lock or disk was undecided.
    pub undecided: u64,
}

#[derive(Debug, Default)]
pub struct Record {
    /// Indexed by lock client.
    pub sessions: Vec<SessionRecord>,
    pub closed: HashSet<u64>,
    /// The holder of each shared resource, from its grant until its release is sent.
    pub shared: BTreeMap<String, usize>,
    /// Outcomes of the transactions that are refused at once, oldest first.
    pub txns: VecDeque<KnownTxn>,
    /// Outcomes of no-op transactions.
    pub noops: VecDeque<KnownTxn>,
    /// Outcomes of catalog changes.
    pub changes: VecDeque<KnownTxn>,
    pub request_ids: HashSet<String>,
    /// The disks that a guest has ejected or may have released after a failed unplug, as `disk/NAME`.
    pub released: HashSet<String>,
    /// The number of power cuts. Clients repeat their last request after each.
    pub cuts: u64,
    pub counts: Counts,
    newest: Token,
    tokens: HashSet<Token>,
    violations: Vec<Violation>,
    events: VecDeque<Event>,
    numbered: u64,
    chunk: Chunk,
}

impl Record {
    pub fn violated(&mut self, guarantee: Guarantee, what: impl Into<String>) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation { guarantee, what: what.into() });
        }
    }

    pub fn newest_token(&self) -> Token {
        self.newest
    }

    /// Records a grant. Its token must be new, and greater than `floor`, the newest known when it was requested.
    pub fn granted(&mut self, client: usize, grant: &Grant, floor: Token) {
        if grant.token <= floor {
            let what = format!(
                "client {client} got token {} on {} after {floor} had been granted",
                grant.token, grant.resource
            );
            self.violated(Guarantee::Tokens, what);
        }
        if !self.tokens.insert(grant.token) {
            let what = format!(
                "client {client} got token {} on {}, which had been granted before",
                grant.token, grant.resource
            );
            self.violated(Guarantee::Tokens, what);
        }
        self.newest = self.newest.max(grant.token);
        if is_shared(&grant.resource)
            && let Some(other) = self.shared.insert(grant.resource.clone(), client)
        {
            let what = format!("clients {other} and {client} hold {} at once", grant.resource);
            self.violated(Guarantee::Tokens, what);
        }
    }

    /// Call before sending a release: from then on another client may be granted the resource.
    pub fn begin_release(&mut self, client: usize, resource: &str) {
        if self.shared.get(resource) == Some(&client) {
            self.shared.remove(resource);
        }
    }

    pub fn txn_answered(&mut self, txn: KnownTxn) {
        if self.txns.len() >= TXNS_MAX {
            self.txns.pop_front();
        }
        self.txns.push_back(txn);
    }

    pub fn noop_answered(&mut self, noop: KnownTxn) {
        if self.noops.len() >= NOOPS_MAX {
            self.noops.pop_front();
        }
        self.noops.push_back(noop);
    }

    pub fn change_ended(&mut self, change: KnownTxn) {
        if self.changes.len() >= TXNS_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back(change);
    }

    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }
}

pub fn is_shared(resource: &str) -> bool {
    resource.starts_with(SHARED)
}

/// The name prefix of the resources that all clients contend for.
pub const SHARED: &str = "user/chaos/shared/";

#[derive(Debug)]
enum Time {
    Since(Instant),
    Simulated(Arc<AtomicU64>),
}

#[derive(Debug)]
pub struct History {
    record: Mutex<Record>,
    time: Time,
}

impl History {
    pub fn new(clients: usize) -> Self {
        Self::on(clients, Time::Since(Instant::now()))
    }

    /// An empty history whose timestamps come from a simulation's clock.
    pub fn of_simulation(clients: usize, now_ns: Arc<AtomicU64>) -> Self {
        Self::on(clients, Time::Simulated(now_ns))
    }

    fn on(clients: usize, time: Time) -> Self {
        let record = Record { sessions: vec![SessionRecord::default(); clients], ..Record::default() };
        Self { record: Mutex::new(record), time }
    }

    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends an event. `kind` is invoke, ok, fail or info. Each invoke must be followed by one completion with the
    /// same `process` and `f`. An info without an invoke is a note.
    pub fn event(&self, kind: &str, process: &str, f: &str, key: &str, value: serde_json::Value) {
        let time = match &self.time {
            Time::Since(begun) => u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX),
            Time::Simulated(now_ns) => now_ns.load(Ordering::Relaxed),
        };
        let kind = match kind {
            "invoke" => Kind::Invoke,
            "ok" => Kind::Ok,
            "fail" => Kind::Fail,
            _ => Kind::Info,
        };
        let mut record = self.record();
        let index = record.numbered;
        record.numbered += 1;
        if record.events.len() >= EVENTS_MAX {
            record.events.pop_front();
        }
        let (process, f, key) = (Process::of(process), f.to_owned(), key.to_owned());
        record.events.push_back(Event { index, time, kind, process, f, key, value });
    }

    /// The retained events as JSON lines.
    pub fn events(&self) -> String {
        let mut all = Vec::new();
        for event in &self.record().events {
            // Writing to memory does not fail.
            let _ = write_event(&mut all, event);
        }
        String::from_utf8_lossy(&all).into_owned()
    }

    /// The retained events. The first has index 0 unless some were dropped.
    pub fn recorded(&self) -> Vec<Event> {
        self.record().events.iter().cloned().collect()
    }

    /// Takes the events since the last call, with the earlier ones that still matter. All clients must be paused.
    /// Returns `None` if events were dropped.
    pub fn take_chunk(&self) -> Option<Vec<Event>> {
        let mut record = self.record();
        let events = record.chunk.events(record.events.iter());
        record.chunk = Chunk::after(events.as_deref(), record.numbered, &record.sessions);
        events
    }

    pub fn violated(&self, guarantee: Guarantee, what: impl Into<String>) {
        self.record().violated(guarantee, what);
    }

    pub fn violations(&self) -> Vec<Violation> {
        self.record().violations().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(index: u64, resource: &str) -> Grant {
        Grant { lock: index.to_string(), token: Token { epoch: 1, index, ordinal: 0 }, resource: resource.to_owned() }
    }

    fn broken(record: &Record) -> Vec<Guarantee> {
        record.violations().iter().map(|violation| violation.guarantee).collect()
    }

    #[test]
    fn repeated_or_decreasing_token_is_detected() {
        let mut record = Record::default();
        record.granted(0, &grant(5, "user/a"), Token::default());
        assert_eq!(broken(&record), []);
        let floor = record.newest_token();
        record.granted(1, &grant(4, "user/b"), floor);
        assert_eq!(broken(&record), [Guarantee::Tokens]);
        record.granted(1, &grant(5, "user/c"), Token::default());
        assert_eq!(broken(&record).len(), 2);
    }

    #[test]
    fn token_below_a_concurrent_grant_is_accepted() {
        let mut record = Record::default();
        let floor = record.newest_token();
        record.granted(0, &grant(7, "user/a"), floor);
        record.granted(1, &grant(6, "user/b"), floor);
        assert_eq!(broken(&record), []);
    }

    #[test]
    fn double_holder_is_detected_and_handover_is_accepted() {
        let shared = format!("{SHARED}1");
        let mut record = Record::default();
        record.granted(0, &grant(1, &shared), Token::default());
        record.begin_release(0, &shared);
        record.granted(1, &grant(2, &shared), Token::default());
        assert_eq!(broken(&record), []);
        record.granted(2, &grant(3, &shared), Token::default());
        assert_eq!(broken(&record), [Guarantee::Tokens]);
    }
}
