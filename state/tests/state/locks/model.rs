//! Model test of the lock table. Sessions and transactions acquire, wait, release, end and time out, and locks are
//! broken, in random order. After every entry, the table and the model must have the same locks and owners. The model
//! compares every pair of locks and has no queues or indexes.
//!
//! The long form is `SDM_HISTORIES=100000 cargo test --workspace --test state locks::model`.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Log;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Target;
use crate::histories::Weights;
use crate::world;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AcquireLocks;
use sdm_state::command::Begin;
use sdm_state::command::BreakLock;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::command::Under;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use world::World;
use world::worker_id;

const MODES: [Mode; 4] = [Mode::IntentShared, Mode::IntentExclusive, Mode::Shared, Mode::Exclusive];

#[derive(Clone, Copy, Debug)]
enum Action {
    Acquire,
    Release,
    EndClient,
    Break,
    Noop,
    /// A transaction that runs under a client's lock.
    NoopUnder,
    Done,
}

const WEIGHTS: &[(u64, Step<Action>)] = &[
    (9, Own(Action::Acquire)),
    (4, Own(Action::Release)),
    (1, Own(Action::EndClient)),
    (1, Own(Action::Break)),
    (3, Own(Action::Noop)),
    (3, Own(Action::NoopUnder)),
    (4, Own(Action::Done)),
    (2, Step::PassUpTo(9_000)),
    (1, Step::Abort(Target::Open)),
];

const CLIENTS: [u8; 4] = [0, 1, 2, 3];
const NAMES: [u8; 4] = [0, 1, 2, 3];

type Set = BTreeMap<Resource, Mode>;

fn resource(name: u8) -> Resource {
    Resource::User(format!("r{name}"))
}

fn compatible(a: Mode, b: Mode) -> bool {
    use Mode::Exclusive as X;
    use Mode::IntentExclusive as IX;
    use Mode::IntentShared as IS;
    use Mode::Shared as S;
    matches!((a, b), (IS, IS | IX | S) | (IX, IS | IX) | (S, IS | S)) && a != X && b != X
}

fn conflict(a: &Set, b: &Set) -> bool {
    a.iter().any(|(resource, mode)| b.get(resource).is_some_and(|other| !compatible(*mode, *other)))
}

/// What the model knows of one lock set.
#[derive(Clone, Debug, PartialEq)]
struct Known {
    id: u64,
    owner: Owner,
    set: Set,
    held: bool,
    deadline_ms: u64,
    under: Option<TxnId>,
}

#[derive(Default)]
struct Model {
    locks: Vec<Known>,
    /// Transactions that requested their own locks under a session's lock. That lock must still be held when theirs is
    /// granted, by the session or by a transaction that inherited it, so no other owner has held it in between.
    vouched: BTreeMap<TxnId, u64>,
}

impl Model {
    fn blocked(&self, id: u64, set: &Set) -> bool {
        self.locks.iter().any(|other| other.id != id && (other.held || other.id < id) && conflict(&other.set, set))
    }

    fn settle(&mut self) {
        let free = |model: &Self| {
            model.locks.iter().find(|lock| !lock.held && !model.blocked(lock.id, &lock.set)).map(|lock| lock.id)
        };
        while let Some(id) = free(self) {
            self.grant(id);
        }
    }

    /// Grants the lock, or refuses it if the lock that it was requested under is lost.
    fn grant(&mut self, id: u64) {
        let Some(at) = self.locks.iter().position(|lock| lock.id == id) else { return };
        let vouched = match self.locks[at].owner {
            Owner::Txn(txn) => self.vouched.get(&txn).copied(),
            Owner::Session(_) => None,
        };
        let stands = |lock: u64| self.locks.iter().any(|known| known.id == lock && known.held);
        if vouched.is_none_or(stands) {
            self.locks[at].held = true;
        } else {
            self.remove(id);
        }
    }

    /// Whether it was granted; None when it was refused.
    fn ask(&mut self, id: u64, owner: Owner, set: Set, now_ms: u64, wait_ms: u64) -> Option<bool> {
        let held = !self.blocked(id, &set);
        if !held && wait_ms == 0 {
            return None;
        }
        self.locks.push(Known { id, owner, set, held, deadline_ms: now_ms + wait_ms, under: None });
        Some(held)
    }

    /// Expires waits in deadline order, granting any request that is unblocked by then.
    fn pass(&mut self, now_ms: u64) {
        let mut due: Vec<(u64, u64)> = self
            .locks
            .iter()
            .filter(|lock| !lock.held && lock.deadline_ms <= now_ms)
            .map(|lock| (lock.deadline_ms, lock.id))
            .collect();
        due.sort_unstable();
        for (_, id) in due {
            let Some(at) = self.locks.iter().position(|lock| lock.id == id) else { continue };
            if self.blocked(id, &self.locks[at].set) {
                self.remove(id);
            } else {
                self.grant(id);
            }
        }
    }

    fn remove(&mut self, id: u64) {
        self.locks.retain(|lock| lock.id != id);
    }

    fn give_back(&mut self, id: u64) {
        let Some(lock) = self.locks.iter_mut().find(|lock| lock.id == id) else { return };
        match lock.under.take() {
            Some(txn) => lock.owner = Owner::Txn(txn),
            None => self.remove(id),
        }
    }

    fn end_txn(&mut self, txn: TxnId) {
        for lock in &mut self.locks {
            if lock.under == Some(txn) {
                lock.under = None;
            }
        }
        self.locks.retain(|lock| lock.owner != Owner::Txn(txn));
    }
}

struct LockHistory {
    world: World,
    model: Model,
    sessions: BTreeMap<u8, (SessionRef, u64)>,
    opened: u64,
    begun: u64,
    worker: SessionRef,
}

impl LockHistory {
    fn new() -> Self {
        let mut world = World::founded_with(Settings { step_max_ms: u64::MAX / 2, ..Settings::default() });
        let worker = world.open_worker("w", "p");
        Self { world, model: Model::default(), sessions: BTreeMap::new(), opened: 0, begun: 0, worker }
    }

    fn client(&mut self, client: u8) -> (SessionRef, u64) {
        if !self.sessions.contains_key(&client) {
            self.opened += 1;
            let owner = SessionOwner::Client(format!("client {client}"));
            let open = OpenSession { owner, ttl_ms: 10_000, nonce: format!("{}", self.opened) };
            let Reply::Session { session, .. } = self.apply(Command::OpenSession(open)) else { panic!("no session") };
            self.sessions.insert(client, (session, 0));
        }
        let known = self.sessions.get_mut(&client).expect("just made");
        known.1 += 1;
        *known
    }

    fn break_one(&mut self, rng: &mut Rng) {
        let Some(known) = rng.pick(&self.model.locks) else {
            return;
        };
        let order = BreakLock { lock: known.id, reason: "x".into(), by: String::new() };
        let reply = self.apply(Command::BreakLock(order));
        let allowed = matches!(known.owner, Owner::Session(_)) && known.under.is_none();
        assert_eq!(matches!(reply, Reply::Done), allowed, "{known:?}: {reply}");
        if allowed {
            self.model.remove(known.id);
        }
    }

    fn noop(&mut self, name: u8, lock_wait_ms: u64, under: Option<(SessionRef, Token, u64)>) {
        self.begun += 1;
        let id = TxnId::derive("model", &[&self.begun.to_be_bytes()]);
        self.apply(Command::Begin(Begin {
            id,
            request_hash: [0; 32],
            not_after_ms: u64::MAX,
            looked_up_ms: self.world.now_ms,
            unix_ms: 0,
            initiator: String::new(),
            reason: String::new(),
            lock_wait_ms,
            spec: Spec::Noop { resource: format!("r{name}") },
            under: under.map(|(session, token, _)| Under { session, token }),
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        }));
        let refused = matches!(self.world.state.txns.get(&id).map(|txn| &txn.phase), Some(Phase::Refused(_)));
        let wanted = Set::from([(resource(name), Mode::Exclusive)]);
        if let Some((_, _, lock)) = under {
            let known = self.model.locks.iter_mut().find(|known| known.id == lock).expect("the session's");
            match known.set.get(&resource(name)) {
                Some(Mode::Exclusive) if known.under.is_none() => {
                    known.under = Some(id);
                    return assert!(!refused);
                }
                Some(_) => return assert!(refused, "busy, or held in a weaker mode"),
                // The session holds nothing that covers it, so the transaction takes its own locks.
                None => drop(self.model.vouched.insert(id, lock)),
            }
        }
        let expected = self.model.ask(self.world.index, Owner::Txn(id), wanted, self.world.now_ms, lock_wait_ms);
        assert_eq!(expected.is_none(), refused);
    }

    fn done(&mut self, rng: &mut Rng) {
        let attempts: Vec<_> = self.world.state.attempts_of(worker_id("w")).collect();
        let Some((token, owner)) = rng.pick(&attempts) else { return };
        let sdm_state::tables::work::Owner::Step(txn) = owner else { panic!("{owner:?}") };
        let report = Report::Done { volumes: Vec::new(), bytes: 0 };
        self.apply(Command::ReportAttempt { session: self.worker, token, report });
        self.model.end_txn(txn);
    }
}

impl History for LockHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::BySubject;

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let client = rng.one_of(&CLIENTS);
        let name = rng.one_of(&NAMES);
        let wait_ms = rng.one_of(&[0, 20_000]);
        match action {
            Action::Acquire => {
                let (session, sequence) = self.client(client);
                let names = [name, rng.one_of(&NAMES)];
                let resources = names.map(|name| (resource(name), rng.one_of(&MODES))).to_vec();
                let mut set = Set::new();
                for (resource, mode) in &resources {
                    // IX and S together are X: the only pair that no mode of the four stands for.
                    let joined = set.get(resource).map_or(*mode, |have| join(*have, *mode));
                    set.insert(resource.clone(), joined);
                }
                let ask = AcquireLocks { session, sequence, resources, wait_ms, why: String::new() };
                let reply = self.apply(Command::AcquireLocks(ask));
                let expected =
                    self.model.ask(self.world.index, Owner::Session(session.id), set, self.world.now_ms, wait_ms);
                match (&reply, expected) {
                    (Reply::Lock { token, .. }, Some(held)) => assert_eq!(token.is_some(), held),
                    (Reply::Refused(_), None) => {}
                    other => panic!("{other:?}"),
                }
            }
            Action::Release => {
                let (session, sequence) = self.client(client);
                let owner = Owner::Session(session.id);
                let own: Vec<u64> =
                    self.model.locks.iter().filter(|lock| lock.owner == owner).map(|lock| lock.id).collect();
                let Some(lock) = rng.pick(&own) else { return };
                self.apply(Command::ReleaseLocks { session, sequence, lock });
                self.model.give_back(lock);
            }
            Action::EndClient => {
                let Some((session, _)) = self.sessions.remove(&client) else { return };
                self.apply(Command::ExpireSessions { sessions: vec![session] });
                let owner = Owner::Session(session.id);
                let own: Vec<u64> =
                    self.model.locks.iter().filter(|lock| lock.owner == owner).map(|lock| lock.id).collect();
                for id in own {
                    self.model.give_back(id);
                }
            }
            Action::Break => self.break_one(rng),
            Action::Noop => self.noop(name, wait_ms, None),
            Action::NoopUnder => {
                let Some((session, _)) = self.sessions.get(&client).copied() else { return };
                let owner = Owner::Session(session.id);
                let Some(lock) = self.model.locks.iter().find(|lock| lock.owner == owner && lock.held) else { return };
                let token = self.world.state.locks.get(&lock.id).and_then(|lock| lock.granted).expect("held").token;
                self.noop(name, 20_000, Some((session, token, lock.id)));
            }
            Action::Done => self.done(rng),
        }
    }

    fn apply(&mut self, command: Command) -> Reply {
        if let Command::Abort { txn, .. } = command {
            self.model.end_txn(txn);
        }
        self.world.apply(command)
    }

    fn pass(&mut self, ms: u64) {
        self.world.now_ms += ms;
        self.world.apply(Command::Tick);
        self.model.pass(self.world.now_ms);
    }

    /// Nothing has failed, so nothing needs to recover.
    fn finish(&mut self) -> Coverage {
        Coverage::default()
    }

    fn check(&mut self) {
        self.model.settle();
        let mut last = Token::default();
        let found: Vec<Known> = self
            .world
            .state
            .locks
            .values()
            .map(|lock| Known {
                id: lock.id,
                owner: lock.owner,
                set: lock.resources.clone(),
                held: lock.granted.is_some(),
                deadline_ms: lock.deadline_ms,
                under: lock.txn,
            })
            .collect();
        assert_eq!(found, self.model.locks);
        let mut tokens: Vec<Token> =
            self.world.state.locks.values().filter_map(|lock| lock.granted).map(|granted| granted.token).collect();
        tokens.sort_unstable();
        for token in tokens {
            assert!(token > last, "a token was given twice");
            last = token;
        }
        let held = self.model.locks.iter().filter(|lock| lock.held).count();
        assert_eq!(self.world.state.locks_held(), held);
    }
}

fn join(a: Mode, b: Mode) -> Mode {
    use Mode::IntentExclusive as IX;
    use Mode::Shared as S;
    match (a, b) {
        (IX, S) | (S, IX) => Mode::Exclusive,
        (a, b) => a.max(b),
    }
}

#[test]
fn lock_table_matches_naive_model() {
    let driver = Driver { histories: histories::count(80, 400), steps: 1..60, weights: vec![Weights::of(WEIGHTS)] };
    driver.run(|_| LockHistory::new());
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    Driver { histories: 4, steps: 40..60, weights: vec![Weights::of(WEIGHTS)] }.logs(|_| LockHistory::new())
}
