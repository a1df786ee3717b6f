//! Model test of `apply`. Clients, workers, collectors, delayed requests and time act in random order. After each
//! entry, the reply and the visible state must match the model, and every invariant must hold.
//!
//! The quick form runs with all tests. The long form takes about 25 minutes on one core:
//! `SDM_HISTORIES=100000 cargo test --release --workspace --test state naive_model`.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::Garbage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Outcome;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Target;
use crate::histories::Weights;
use crate::models::actions::GarbageOperation;
use crate::models::naive;
use crate::world;
use crate::world::done_with;
use naive::Naive;
use naive::Phase;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::command::Begin;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::invariants;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Owner;
use world::World;
use world::name;
use world::request;

/// The number of histories that reaches every case of interest.
const COVERING: u32 = 300;

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];

#[derive(Clone, Copy, Debug)]
enum Action {
    Begin,
    /// A copy of an earlier request arrives.
    Repeat,
    StartWorker,
    /// A worker reaches a domain, or fails to.
    Probe,
}

const WEIGHTS: &[(u64, Step<Action>)] = &[
    (30, Own(Action::Begin)),
    (5, Own(Action::Repeat)),
    (10, Own(Action::StartWorker)),
    (3, Own(Action::Probe)),
    (3, Step::Abort(Target::Requested)),
    (21, Step::Report(Outcome::Done)),
    (3, Step::Report(Outcome::Failed)),
    (3, Step::Report(Outcome::Refused)),
    (3, Step::Report(Outcome::Stopped)),
    (3, Step::Report(Outcome::Checkpoint)),
    (4, Step::LateReport),
    (10, Step::Collect(Garbage::Oldest)),
    (2, Step::LoseWorker),
    (2, Step::StopWorker),
    (6, Step::PassUpTo(50)),
    (6, Step::PassUpTo(900)),
    (6, Step::PassUpTo(4_000)),
    (6, Step::PassUpTo(30_000)),
    (6, Step::PassUpTo(110_000)),
];

#[derive(Clone, Copy)]
enum Operation {
    Create,
    Move,
    Delete,
    Rename,
    Noop,
    Garbage,
}

const OPERATIONS: &[(u64, Operation)] = &[
    (6, Operation::Create),
    (3, Operation::Move),
    (4, Operation::Delete),
    (1, Operation::Rename),
    (1, Operation::Noop),
    (9, Operation::Garbage),
];

const GARBAGE_OPERATIONS: &[(u64, GarbageOperation)] = &[
    (4, GarbageOperation::Restore),
    (1, GarbageOperation::Purge),
    (2, GarbageOperation::Hold),
    (1, GarbageOperation::Unhold),
    (2, GarbageOperation::Plan),
    (2, GarbageOperation::ApplyPlan),
    (2, GarbageOperation::SetRetention),
];

struct NaiveHistory {
    world: World,
    model: Naive,
    rng: Rng,
    domains: Vec<DomainId>,
    processes: u32,
    requests: u8,
    /// Requests as they were sent: copies of them may come late.
    sent: Vec<Begin>,
}

/// Returns a new cluster with three domains and no live workers.
fn founded() -> (World, Vec<DomainId>) {
    let settings = Settings {
        finished_txns_max: 12,
        finished_noops_max: 3,
        gc_plans_max: 3,
        gc_plan_kept_ms: 120_000,
        attempts_max: 3,
        retention_ms: 30_000,
        state_hash_every: 0,
        ..Settings::default()
    };
    let mut world = World::founded_with(settings);
    let session = world.open_worker("w0", "p0");
    let domains = ["d0", "d1", "d2"].map(|domain| world.add_domain("w0", session, domain)).to_vec();
    world.apply(Command::CloseSession(session));
    (world, domains)
}

impl NaiveHistory {
    fn new(base: &World, domains: &[DomainId]) -> Self {
        let world = base.fork();
        // The setup's own transactions are history to the model.
        let mut model = Naive::of(&world.state);
        for txn in world.state.txns.values() {
            model.txns.push(naive::Txn {
                id: txn.id,
                hash: txn.request_hash,
                spec: txn.spec.clone(),
                phase: naive::compare::phase_of(&txn.phase),
                lock: None,
                work: None,
                ended: (txn.changed_index, txn.finished_ms),
            });
        }
        Self { world, model, rng: Rng(0), domains: domains.to_vec(), processes: 0, requests: 50, sent: Vec::new() }
    }

    /// Applies one entry to the state and the model. An error describes the difference.
    fn apply_and_compare(&mut self, command: Command) -> Result<Reply, String> {
        if let Command::ReportAttempt { token, .. } = &command
            && let Some((Owner::Projection(_), _)) = self.world.state.attempt(*token)
        {
            self.model.projections.insert(*token);
        }
        let reply = self.world.apply(command);
        let entry = self.world.entries.last().expect("just applied");
        let state = &self.world.state;
        world::check_after(self.world.index, state)?;
        let model = &mut self.model;
        model.index = self.world.index;
        model.workers_changed = false;
        let expected = step(model, entry, &reply, state);
        if model.lock_freed {
            model.lock_freed = false;
            model.settle();
        }
        if model.workers_changed {
            model.assign_pending();
        }
        model.learn(state)?;
        let actual = match &reply {
            Reply::Refused(refusal) => Err(refusal.reason.clone()),
            Reply::Collected(tokens) => Ok(tokens.clone()),
            _ => Ok(Vec::new()),
        };
        if actual != expected {
            return Err(format!("the reply is {actual:?}, the model says {expected:?}"));
        }
        model.check(state)?;
        Ok(reply)
    }

    fn begin(&mut self, spec: Spec) {
        self.requests = self.requests.wrapping_add(1);
        let wait = self.rng.one_of(&[0, 5_000, 60_000]);
        let begin = Begin {
            id: request(self.requests),
            request_hash: *world::blake3_of(&spec),
            not_after_ms: self.world.now_ms + 400_000,
            looked_up_ms: self.world.now_ms,
            unix_ms: 0,
            initiator: "test".into(),
            reason: String::new(),
            lock_wait_ms: wait,
            spec,
            under: None,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        };
        self.sent.push(begin.clone());
        self.apply(Command::Begin(begin));
    }

    fn disk(&mut self) -> DiskId {
        let ids: Vec<DiskId> = self.model.disks.iter().map(|disk| disk.id).collect();
        let gone = DiskId::derive("no such disk", &[]);
        if self.rng.chance(4) { gone } else { self.rng.pick(&ids).unwrap_or(gone) }
    }

    fn garbage(&mut self) -> Token {
        let ids: Vec<Token> = self.model.garbage.iter().map(|row| row.id).collect();
        self.rng.pick(&ids).unwrap_or(Token { epoch: 9, index: 9, ordinal: 9 })
    }

    /// Picks a garbage id, preferring trash.
    fn trash(&mut self) -> Token {
        let trash = self.model.garbage.iter().filter(|row| row.trash.is_some());
        let ids: Vec<Token> = trash.map(|row| row.id).collect();
        if self.rng.chance(15) { self.garbage() } else { self.rng.pick(&ids).unwrap_or_default() }
    }

    fn new_name(&mut self) -> sdm_proto::names::Name {
        name(&format!("disk{}", self.rng.below(5)))
    }

    fn domain(&mut self) -> DomainId {
        self.rng.pick(&self.domains.clone()).unwrap_or_default()
    }

    fn spec(&mut self) -> Spec {
        match self.rng.weighted(OPERATIONS) {
            Operation::Create => Spec::CreateDisk {
                name: self.new_name(),
                domain: self.domain(),
                size: 1 << 20,
                format: Format::Raw,
                preallocated: false,
                description: String::new(),
            },
            Operation::Move => Spec::MoveDisk { disk: self.disk(), to: self.domain() },
            Operation::Delete => Spec::DeleteDisk { disk: self.disk() },
            Operation::Rename => Spec::RenameDisk { disk: self.disk(), name: self.new_name() },
            Operation::Noop => Spec::Noop { resource: format!("bench/{}", self.rng.below(2)) },
            Operation::Garbage => Spec::Garbage(self.order()),
        }
    }

    fn order(&mut self) -> GarbageOrder {
        match self.rng.weighted(GARBAGE_OPERATIONS) {
            GarbageOperation::Restore => {
                let name = self.rng.chance(40).then(|| self.new_name());
                GarbageOrder::RestoreDisk { garbage: self.trash(), name }
            }
            GarbageOperation::Purge => GarbageOrder::PurgeTrash { garbage: vec![self.trash()] },
            GarbageOperation::Hold => {
                let reason = if self.rng.chance(5) { "" } else { "look at it" };
                GarbageOrder::Hold { garbage: self.garbage(), reason: reason.to_owned() }
            }
            GarbageOperation::Unhold => GarbageOrder::Unhold { garbage: self.garbage() },
            GarbageOperation::Plan => {
                let domain = self.rng.chance(30).then(|| self.domain());
                let kind = self.rng.chance(20).then_some(Kind::Deleted);
                GarbageOrder::PlanCollection { domain, kind, trash: self.rng.chance(70) }
            }
            GarbageOperation::ApplyPlan => {
                let plans: Vec<u64> = self.model.plans.iter().map(|plan| plan.id).collect();
                let plan = self.rng.pick(&plans).unwrap_or(1);
                GarbageOrder::ApplyPlan { plan, skip_changed: self.rng.chance(30) }
            }
            GarbageOperation::SetRetention => {
                let retention_ms = self.rng.one_of(&[None, Some(0), Some(20_000), Some(200_000)]);
                GarbageOrder::SetRetention { domain: self.domain(), retention_ms }
            }
        }
    }

    fn repeat(&mut self) {
        let Some(mut begin) = self.rng.pick(&self.sent) else { return };
        if self.rng.chance(10) {
            begin.request_hash = [3; 32];
        }
        self.apply(Command::Begin(begin));
    }

    fn probe(&mut self) {
        let live: Vec<SessionRef> = self.model.workers.iter().filter_map(|worker| worker.session).collect();
        let Some(session) = self.rng.pick(&live) else { return };
        let domain = self.domain();
        let well = self.rng.chance(50);
        self.see(session, domain, well);
    }

    /// A worker's process starts, or is replaced, and reaches two of the three domains.
    fn arrive(&mut self) {
        let worker = self.rng.one_of(&WORKERS);
        self.processes += 1;
        let process = format!("p{}", self.processes);
        let open = OpenSession {
            owner: SessionOwner::Worker(world::identity(worker, &process)),
            ttl_ms: 10_000,
            nonce: format!("{worker} {process}"),
        };
        let Reply::Session { session, .. } = self.apply(Command::OpenSession(open)) else {
            panic!("a worker got no session");
        };
        let beyond = self.rng.below(6);
        for (at, domain) in self.domains.clone().into_iter().enumerate() {
            if at as u64 != beyond {
                self.see(session, domain, true);
            }
        }
    }

    fn see(&mut self, session: SessionRef, domain: DomainId, well: bool) {
        let probe = DomainProbe {
            error: (!well).then(|| "the mount hangs".to_owned()),
            total_bytes: 1 << 40,
            free_bytes: 1 << 39,
            file_system: format!("fs of {domain}"),
            sequence: self.world.index,
            seen_ms: 0,
            ownership: None,
            mount: None,
            lun_faults: Vec::new(),
            missing_luns: Vec::new(),
            lacks_inodes: false,
        };
        self.apply(Command::ReportDomains { session, items: vec![DomainReport { domain, probe }] });
    }
}

impl History for NaiveHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::BySubject;

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    /// Sets up a worker and some disks, one of them deleted. These entries are checked like all later ones.
    fn prepare(&mut self, rng: &mut Rng) {
        self.rng = Rng(rng.next());
        if self.rng.chance(10) {
            return;
        }
        self.arrive();
        for disk in 0..3 {
            let (name, domain) = (name(&format!("disk{disk}")), self.domain());
            let description = String::new();
            let (size, format, preallocated) = (1 << 20, Format::Raw, false);
            self.begin(Spec::CreateDisk { name, domain, size, format, preallocated, description });
            for worker in WORKERS {
                let Some(session) = self.model.worker(worker).and_then(|worker| worker.session) else { continue };
                for assignment in self.world.assignments(worker) {
                    let Some(report) = done_with(&assignment.order, &assignment.stream) else { continue };
                    self.apply(Command::ReportAttempt { session, token: assignment.token, report });
                }
            }
        }
        let disk = self.disk();
        self.begin(Spec::DeleteDisk { disk });
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        self.rng = Rng(rng.next());
        match action {
            Action::Begin => {
                let spec = self.spec();
                self.begin(spec);
            }
            Action::Repeat => self.repeat(),
            Action::StartWorker => self.arrive(),
            Action::Probe => self.probe(),
        }
    }

    fn finish(&mut self) -> Coverage {
        invariants::check(&self.world.state).expect("the invariants at the end");
        let mut coverage = Coverage::default();
        for txn in &self.model.txns {
            let is_restore = matches!(txn.spec, Spec::Garbage(GarbageOrder::RestoreDisk { .. }));
            if is_restore && txn.phase == Phase::Committed {
                coverage.reach("restored");
            }
            if !is_restore && txn.phase == Phase::Aborted("ATTEMPTS_USED_UP".into()) {
                coverage.reach("attempts used up");
            }
        }
        if self.model.forgotten.is_some() {
            coverage.reach("result forgotten");
        }
        coverage
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.apply_and_compare(command).unwrap_or_else(|wrong| panic!("{wrong}"))
    }

    /// Time advances in one entry of its own, so that its effects are seen before the next command.
    fn pass(&mut self, ms: u64) {
        self.world.now_ms += ms;
        self.apply(Command::Tick);
    }
}

/// Returns the model's reply to one entry, or its refusal reason.
fn step(model: &mut Naive, entry: &Entry, reply: &Reply, state: &sdm_state::State) -> Result<Vec<Token>, String> {
    let cluster = state.cluster_id();
    model.pass(entry.stamp_ms, cluster);
    let answer = match &entry.command {
        Command::Tick => Ok(()),
        Command::Begin(begin) => model.begin(begin),
        Command::Abort { txn, .. } => model.abort_asked(*txn, cluster),
        Command::Collect { garbage } => return Ok(model.collect(garbage)),
        // Nothing waits for projections, so the model ignores them.
        Command::ReportAttempt { token, .. } if model.projections.contains(token) => match reply {
            Reply::Refused(refusal) => Err(refusal.reason.clone()),
            _ => Ok(()),
        },
        Command::ReportAttempt { session, token, report } => model.report(*session, *token, report, state),
        Command::CloseSession(session) => {
            model.lose(*session, cluster);
            Ok(())
        }
        Command::ExpireSessions { sessions } => {
            for session in sessions {
                model.lose(*session, cluster);
            }
            Ok(())
        }
        Command::ReportDomains { session, items } => {
            items.iter().try_for_each(|item| model.see(*session, item.domain, item.probe.error.is_none()))
        }
        Command::OpenSession(open) => {
            let SessionOwner::Worker(identity) = &open.owner else { panic!("the model has workers only") };
            let Reply::Session { session, .. } = reply else { panic!("a worker was refused: {reply}") };
            let known = model.workers.iter().find(|worker| worker.name == identity.name.as_str());
            if let Some(old) = known.and_then(|worker| worker.session) {
                model.lose(old, cluster);
            }
            model.workers.retain(|worker| worker.name != identity.name.as_str());
            model.workers_changed = true;
            let (name, session) = (identity.name.to_string(), Some(*session));
            model.workers.push(naive::Worker { name, session, reaches: Vec::new(), reported: Vec::new() });
            Ok(())
        }
        other => panic!("the model knows no {other:?}"),
    };
    answer.map(|()| Vec::new())
}

#[test]
fn apply_matches_naive_model() {
    let (base, domains) = founded();
    let histories = histories::count(COVERING, 4 * COVERING);
    let driver = Driver { histories, steps: 58..60, weights: vec![Weights::of(WEIGHTS)] };
    let coverage = driver.run(|_| NaiveHistory::new(&base, &domains));
    if histories >= COVERING {
        coverage.assert_reached(&["restored", "attempts used up", "result forgotten"]);
    }
}
