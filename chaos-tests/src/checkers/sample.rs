//! Generates random, correct lock histories to test and benchmark the checkers. Each operation takes effect between its
//! two events. Unanswered ones take effect late or never, and leases can expire under running holders.

use crate::history::Event;
use crate::history::Kind;
use crate::history::Process;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::Value;
use serde_json::json;
use std::collections::BTreeMap;

const TTL_MS: u64 = 40;

/// Lost responses per thousand.
const LOST: u32 = 12;

#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub seed: u64,
    pub operations: usize,
    pub processes: usize,
    pub keys: usize,
}

#[derive(Clone, Debug, PartialEq)]
enum Op {
    Open,
    KeepAlive,
    Close,
    Acquire(usize),
    Release(usize),
    Locks,
}

#[derive(Clone, Debug)]
enum Progress {
    Idle,
    Requested(Op),
    Effective(Op, Kind, Value),
}

#[derive(Clone, Debug)]
struct Client {
    session: Option<u64>,
    sequence: u64,
    /// A response was lost, so the client closes its session next.
    unsure: bool,
    progress: Progress,
}

#[derive(Debug)]
struct Cluster {
    index: u64,
    /// The time of each session's last renewal.
    sessions: BTreeMap<u64, u64>,
    /// (session, token) by lock.
    held: Vec<Option<(u64, u64)>>,
    /// Unanswered requests that are still in flight.
    late: Vec<(u64, Op)>,
}

struct Recorder {
    random: StdRng,
    now: u64,
    events: Vec<Event>,
    clients: Vec<Client>,
    cluster: Cluster,
    requested: usize,
    keys: usize,
}

impl Sample {
    pub fn events(self) -> Vec<Event> {
        let client = Client { session: None, sequence: 0, unsure: false, progress: Progress::Idle };
        let held = vec![None; self.keys];
        let mut recorder = Recorder {
            random: StdRng::seed_from_u64(self.seed),
            now: 0,
            events: Vec::new(),
            clients: vec![client; self.processes],
            cluster: Cluster { index: 0, sessions: BTreeMap::new(), held, late: Vec::new() },
            requested: 0,
            keys: self.keys,
        };
        while recorder.requested < self.operations {
            recorder.now += recorder.random.random_range(1_000..200_000);
            recorder.background();
            let number = recorder.random.random_range(0..self.processes);
            recorder.step(number);
        }
        recorder.events
    }
}

impl Cluster {
    fn end(&mut self, session: u64) {
        self.sessions.remove(&session);
        self.late.retain(|(of, _)| *of != session);
        for held in &mut self.held {
            held.take_if(|(of, _)| *of == session);
        }
    }

    fn apply(&mut self, op: &Op, session: u64, requested_at: u64) -> (Kind, Value) {
        self.index += 1;
        match op {
            Op::Open => {
                self.sessions.insert(self.index, requested_at);
                (Kind::Ok, json!({ "session": self.index, "ttl_ms": TTL_MS }))
            }
            Op::Close => {
                self.end(session);
                (Kind::Ok, Value::Null)
            }
            Op::Locks => {
                let names: Vec<String> = (0..self.held.len()).map(resource).collect();
                let rows = self.held.iter().enumerate().filter_map(|(key, held)| {
                    let (session, token) = (*held)?;
                    Some((resource(key), json!({ "session": session, "token": token_text(token) })))
                });
                let held: serde_json::Map<String, Value> = rows.collect();
                (Kind::Ok, json!({ "names": names, "held": held, "revision": self.index }))
            }
            _ if !self.sessions.contains_key(&session) => (Kind::Fail, json!("SESSION_OVER")),
            Op::KeepAlive => {
                self.sessions.insert(session, requested_at);
                (Kind::Ok, Value::Null)
            }
            Op::Acquire(key) => match self.held.get_mut(*key) {
                Some(held) if held.is_none() => {
                    *held = Some((session, self.index));
                    (Kind::Ok, json!({ "token": token_text(self.index), "lock": self.index.to_string() }))
                }
                _ => (Kind::Fail, json!("LOCKED")),
            },
            Op::Release(key) => match self.held.get_mut(*key).and_then(|held| held.take_if(|held| held.0 == session)) {
                Some(_) => (Kind::Ok, Value::Null),
                None => (Kind::Fail, json!("NOT_HELD")),
            },
        }
    }
}

fn resource(key: usize) -> String {
    format!("user/{key}")
}

fn token_text(index: u64) -> String {
    format!("1-{index}-0")
}

impl Recorder {
    /// Delivers late requests and expires leases.
    fn background(&mut self) {
        if !self.cluster.late.is_empty() && self.random.random_range(0..20) == 0 {
            let (session, op) = self.cluster.late.swap_remove(0);
            self.cluster.apply(&op, session, 0);
        }
        let over = |renewed: u64| renewed + TTL_MS * 1_000_000 <= self.now;
        let over = self.cluster.sessions.iter().find(|(_, renewed)| over(**renewed)).map(|(session, _)| *session);
        if let Some(session) = over.filter(|_| self.random.random_range(0..4) == 0) {
            self.cluster.end(session);
        }
    }

    fn step(&mut self, number: usize) {
        let Some(mut client) = self.clients.get(number).cloned() else { return };
        client.progress = match client.progress {
            Progress::Idle => {
                let op = self.choose(&client);
                let requested = self.request_of(&op, &mut client);
                self.event(Kind::Invoke, number, &op, requested);
                self.requested += 1;
                Progress::Requested(op)
            }
            Progress::Requested(op) if self.is_lost(&op) => {
                let late = client.session.filter(|_| self.random.random_range(0..2) == 0);
                self.cluster.late.extend(late.map(|session| (session, op.clone())));
                client.unsure = true;
                self.event(Kind::Info, number, &op, json!("no answer"));
                Progress::Idle
            }
            Progress::Requested(op) => {
                let requested_at = self.requested_at(number);
                let (kind, response) = self.cluster.apply(&op, client.session.unwrap_or_default(), requested_at);
                Progress::Effective(op, kind, response)
            }
            Progress::Effective(op, _, _) if self.is_lost(&op) => {
                client.unsure = true;
                self.event(Kind::Info, number, &op, json!("no answer"));
                Progress::Idle
            }
            Progress::Effective(op, kind, response) => {
                match (&op, kind) {
                    (Op::Open, _) => (client.session, client.sequence) = (response["session"].as_u64(), 0),
                    (Op::Close, _) => (client.session, client.unsure) = (None, false),
                    (_, Kind::Fail) if response == "SESSION_OVER" => client.session = None,
                    _ => {}
                }
                self.event(kind, number, &op, response);
                Progress::Idle
            }
        };
        if let Some(place) = self.clients.get_mut(number) {
            *place = client;
        }
    }

    fn is_lost(&mut self, op: &Op) -> bool {
        matches!(op, Op::Acquire(_) | Op::Release(_) | Op::Locks) && self.random.random_range(0..1_000) < LOST
    }

    /// The time of the client's current invocation, which is its last event.
    fn requested_at(&self, number: usize) -> u64 {
        let own = Process::Number(number as u64);
        self.events.iter().rev().find(|event| event.process == own).map_or(0, |event| event.time)
    }

    fn choose(&mut self, client: &Client) -> Op {
        let Some(session) = client.session else { return Op::Open };
        if client.unsure {
            return Op::Close;
        }
        let key = self.random.random_range(0..self.keys);
        let own: Vec<usize> = (0..self.keys)
            .filter(|key| self.cluster.held.get(*key).is_some_and(|held| held.is_some_and(|held| held.0 == session)))
            .collect();
        match self.random.random_range(0..100) {
            0..12 => Op::KeepAlive,
            12..22 => Op::Locks,
            22..24 => Op::Close,
            choice if choice < 75 || own.is_empty() => Op::Acquire(key),
            _ => Op::Release(own.get(key % own.len()).copied().unwrap_or(key)),
        }
    }

    fn request_of(&mut self, op: &Op, client: &mut Client) -> Value {
        if matches!(op, Op::Acquire(_) | Op::Release(_)) {
            client.sequence += 1;
            return json!({ "session": client.session, "sequence": client.sequence });
        }
        json!({ "session": client.session })
    }

    fn event(&mut self, kind: Kind, number: usize, op: &Op, value: Value) {
        let (f, key) = match op {
            Op::Open => ("open", String::new()),
            Op::KeepAlive => ("keepalive", String::new()),
            Op::Close => ("close", String::new()),
            Op::Acquire(key) => ("acquire", resource(*key)),
            Op::Release(key) => ("release", resource(*key)),
            Op::Locks => ("locks", String::new()),
        };
        let (index, process) = (self.events.len() as u64, Process::Number(number as u64));
        self.events.push(Event { index, time: self.now, kind, process, f: f.to_owned(), key, value });
    }
}
