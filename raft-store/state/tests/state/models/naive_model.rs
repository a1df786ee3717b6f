//! Model test of `apply`. Clients, workers, collectors, delayed requests and time act in random order. After each
//! entry, the reply and the visible state must match the model, and every invariant must hold.
//!
//! The quick form runs with all tests. The long form takes about 25 minutes on one core:
//! `SDM_HISTORIES=100000 cargo test --release --workspace --test state naive_model`.
//! A failure prints its seed; `SDM_SEED=… SDM_HISTORIES=1` reproduces it.

use crate::models::cluster_model::Rng;
use crate::models::naive;
use crate::world;
use crate::world::done_with;
use naive::Naive;
use naive::Phase;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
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
use sdm_state::tables::work::Report;
use world::World;
use world::name;
use world::request;

/// The number of histories that reaches every case of interest.
const COVERING: u32 = 300;

/// Longest line of a failed history's trace.
const TRACE_LINE_MAX: usize = 400;

/// Steps of a history.
const STEPS: u64 = 45;

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];

struct History {
    world: World,
    model: Naive,
    rng: Rng,
    domains: Vec<DomainId>,
    processes: u32,
    requests: u8,
    /// Requests as they were sent: copies of them may come late.
    sent: Vec<Begin>,
    /// Past assignments.
    past_assignments: Vec<(SessionRef, Assignment)>,
    /// A readable log of the steps.
    trace: Vec<String>,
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

impl History {
    fn new(base: &(World, Vec<DomainId>), seed: u64) -> Self {
        let (from, domains) = base;
        let mut world = World::empty();
        (world.state, world.index, world.now_ms) = (from.state.clone(), from.index, from.now_ms);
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
        Self {
            world,
            model,
            rng: Rng(seed),
            domains: domains.clone(),
            processes: 0,
            requests: 50,
            sent: Vec::new(),
            past_assignments: Vec::new(),
            trace: Vec::new(),
        }
    }

    /// Applies one entry to the state and the model. An error describes the difference.
    fn apply(&mut self, command: Command) -> Result<Reply, String> {
        self.trace.push(format!("{:>7} ms  {command:?}", self.world.now_ms));
        self.world.index += 1;
        let entry = Entry { stamp_ms: self.world.now_ms, unix_ms: 0, entropy: [7; 16], command };
        let reply = self.world.state.apply(self.world.index, &entry);
        let state = &self.world.state;
        world::check_after(self.world.index, state)?;
        let model = &mut self.model;
        model.index = self.world.index;
        model.workers_changed = false;
        let expected = step(model, &entry, &reply, state);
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

    fn begin(&mut self, spec: Spec) -> Result<(), String> {
        self.requests = self.requests.wrapping_add(1);
        let wait = [0, 5_000, 60_000][usize::try_from(self.rng.below(3)).unwrap_or(0)];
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
        };
        self.sent.push(begin.clone());
        self.apply(Command::Begin(begin)).map(drop)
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
        match self.rng.below(24) {
            0..=5 => Spec::CreateDisk {
                name: self.new_name(),
                domain: self.domain(),
                size: 1 << 20,
                format: Format::Raw,
                preallocated: false,
                description: String::new(),
            },
            6..=8 => Spec::MoveDisk { disk: self.disk(), to: self.domain() },
            9..=12 => Spec::DeleteDisk { disk: self.disk() },
            13 => Spec::RenameDisk { disk: self.disk(), name: self.new_name() },
            14 => Spec::Noop { resource: format!("bench/{}", self.rng.below(2)) },
            _ => Spec::Garbage(self.order()),
        }
    }

    fn order(&mut self) -> GarbageOrder {
        match self.rng.below(14) {
            0..=3 => {
                let name = self.rng.chance(40).then(|| self.new_name());
                GarbageOrder::RestoreDisk { garbage: self.trash(), name }
            }
            4 => GarbageOrder::PurgeTrash { garbage: vec![self.trash()] },
            5..=6 => {
                let reason = if self.rng.chance(5) { "" } else { "look at it" };
                GarbageOrder::Hold { garbage: self.garbage(), reason: reason.to_owned() }
            }
            7 => GarbageOrder::Unhold { garbage: self.garbage() },
            8..=9 => {
                let domain = self.rng.chance(30).then(|| self.domain());
                let kind = self.rng.chance(20).then_some(Kind::Deleted);
                GarbageOrder::PlanCollection { domain, kind, trash: self.rng.chance(70) }
            }
            10..=11 => {
                let plans: Vec<u64> = self.model.plans.iter().map(|plan| plan.id).collect();
                let plan = self.rng.pick(&plans).unwrap_or(1);
                GarbageOrder::ApplyPlan { plan, skip_changed: self.rng.chance(30) }
            }
            _ => {
                let retention_ms =
                    [None, Some(0), Some(20_000), Some(200_000)][usize::try_from(self.rng.below(4)).unwrap_or(0)];
                GarbageOrder::SetRetention { domain: self.domain(), retention_ms }
            }
        }
    }

    /// Sets up a worker and some disks, one of them deleted. These entries are checked like all later ones.
    fn prelude(&mut self) -> Result<(), String> {
        if self.rng.chance(10) {
            return Ok(());
        }
        self.arrive()?;
        for disk in 0..3 {
            let (name, domain) = (name(&format!("disk{disk}")), self.domain());
            let description = String::new();
            let (size, format, preallocated) = (1 << 20, Format::Raw, false);
            self.begin(Spec::CreateDisk { name, domain, size, format, preallocated, description })?;
            for worker in WORKERS {
                let Some(session) = self.model.worker(worker).and_then(|worker| worker.session) else { continue };
                for assignment in self.world.assignments(worker) {
                    let Some(report) = done_with(&assignment.order, &assignment.stream) else { continue };
                    self.apply(Command::ReportAttempt { session, token: assignment.token, report })?;
                }
            }
        }
        let disk = self.disk();
        self.begin(Spec::DeleteDisk { disk })
    }

    fn take(&mut self) -> Result<(), String> {
        // Time advances in a separate entry, so that its assignments are seen before the next command.
        if self.rng.chance(30) {
            let ms = [50, 900, 4_000, 30_000, 110_000][usize::try_from(self.rng.below(5)).unwrap_or(0)];
            self.world.now_ms += self.rng.below(ms);
            self.apply(Command::Tick)?;
        }
        match self.rng.below(100) {
            0..=29 => {
                let spec = self.spec();
                self.begin(spec)
            }
            30..=34 => {
                let Some(mut begin) = self.rng.pick(&self.sent.clone()) else { return Ok(()) };
                if self.rng.chance(10) {
                    begin.request_hash = [3; 32];
                }
                self.apply(Command::Begin(begin)).map(drop)
            }
            35..=37 => {
                let txn = self.rng.pick(&self.sent.clone()).map_or_else(|| request(1), |begin| begin.id);
                self.apply(Command::Abort { txn, reason: "changed my mind".into() }).map(drop)
            }
            38..=69 => self.report(),
            70..=73 => {
                let Some((session, assignment)) = self.rng.pick(&self.past_assignments.clone()) else { return Ok(()) };
                let Some(report) = done_with(&assignment.order, &assignment.stream) else { return Ok(()) };
                self.apply(Command::ReportAttempt { session, token: assignment.token, report }).map(drop)
            }
            74..=83 => {
                let mut garbage: Vec<Token> = self.model.garbage.iter().map(|row| row.id).collect();
                garbage.truncate(usize::try_from(self.rng.below(6)).unwrap_or(0) + 1);
                self.apply(Command::Collect { garbage }).map(drop)
            }
            84..=93 => self.arrive(),
            94..=96 => {
                let live: Vec<SessionRef> = self.model.workers.iter().filter_map(|worker| worker.session).collect();
                let Some(session) = self.rng.pick(&live) else { return Ok(()) };
                let closed = self.rng.chance(50);
                let command = if closed { Command::CloseSession(session) } else { expire(session) };
                self.apply(command).map(drop)
            }
            _ => {
                let live: Vec<SessionRef> = self.model.workers.iter().filter_map(|worker| worker.session).collect();
                let (Some(session), domain) = (self.rng.pick(&live), self.domain()) else { return Ok(()) };
                let well = self.rng.chance(50);
                self.see(session, domain, well)
            }
        }
    }

    /// A worker's process starts, or is replaced, and reaches two of the three domains.
    fn arrive(&mut self) -> Result<(), String> {
        let worker = WORKERS[usize::try_from(self.rng.below(3)).unwrap_or(0)];
        self.processes += 1;
        let process = format!("p{}", self.processes);
        let open = OpenSession {
            owner: SessionOwner::Worker(world::identity(worker, &process)),
            ttl_ms: 10_000,
            nonce: format!("{worker} {process}"),
        };
        let Reply::Session { session, .. } = self.apply(Command::OpenSession(open))? else {
            return Err("a worker got no session".to_owned());
        };
        let beyond = self.rng.below(6);
        for (at, domain) in self.domains.clone().into_iter().enumerate() {
            if at as u64 != beyond {
                self.see(session, domain, true)?;
            }
        }
        Ok(())
    }

    fn see(&mut self, session: SessionRef, domain: DomainId, well: bool) -> Result<(), String> {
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
        };
        self.apply(Command::ReportDomains { session, items: vec![DomainReport { domain, probe }] }).map(drop)
    }

    fn report(&mut self) -> Result<(), String> {
        let worker = WORKERS[usize::try_from(self.rng.below(3)).unwrap_or(0)];
        let Some(session) = self.model.worker(worker).and_then(|worker| worker.session) else { return Ok(()) };
        let assignments = self.world.assignments(worker);
        let Some(assignment) = self.rng.pick(&assignments) else { return Ok(()) };
        self.past_assignments.push((session, assignment.clone()));
        if matches!(assignment.order, Order::ProjectPlacement(_)) {
            self.model.projections.insert(assignment.token);
        }
        let report = match self.rng.below(12) {
            0 => Report::Failed { reason: "IO".into(), message: "no".into(), hint: String::new() },
            1 => Report::Refused(Refusal::new(Class::Invalid, Reason::InvalidOrder, "no")),
            2 => Report::Stopped,
            3 => Report::Checkpoint {
                durable_bytes: 4096,
                resume_point: Vec::new(),
                allocated_bytes: None,
                wanted: Vec::new(),
            },
            _ => match done_with(&assignment.order, &assignment.stream) {
                Some(report) => report,
                None => return Ok(()),
            },
        };
        self.apply(Command::ReportAttempt { session, token: assignment.token, report }).map(drop)
    }
}

fn expire(session: SessionRef) -> Command {
    Command::ExpireSessions { sessions: vec![session] }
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

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

#[test]
fn apply_matches_naive_model() {
    let base = founded();
    let histories = u64::from(crate::histories::count(COVERING, 4 * COVERING));
    let first = number("SDM_SEED").unwrap_or(1);
    let (mut entries, mut restored, mut aborted, mut forgotten) = (0, 0, 0, 0);
    for seed in first..first + histories {
        let mut history = History::new(&base, seed);
        for step in 0..=STEPS {
            if let Err(wrong) = if step == 0 { history.prelude() } else { history.take() } {
                let trace = history.trace.iter().map(|line| line.chars().take(TRACE_LINE_MAX).collect::<String>());
                panic!("seed {seed}:\n{}\n\n{wrong}", trace.collect::<Vec<_>>().join("\n"));
            }
        }
        invariants::check(&history.world.state).expect("the invariants at the end");
        entries += history.trace.len();
        let of = |txn: &naive::Txn, restores: bool| {
            matches!(&txn.spec, Spec::Garbage(GarbageOrder::RestoreDisk { .. })) == restores
        };
        let ended = |phase: Phase, restores: bool| {
            history.model.txns.iter().filter(|txn| of(txn, restores) && txn.phase == phase).count()
        };
        restored += ended(Phase::Committed, true);
        aborted += ended(Phase::Aborted("ATTEMPTS_USED_UP".into()), false);
        forgotten += usize::from(history.model.forgotten.is_some());
    }
    println!(
        "{histories} histories, {entries} entries; {restored} restores, {aborted} used up, {forgotten} forgot results"
    );
    // Histories in which nothing of interest happens would prove nothing.
    assert!(
        histories < COVERING.into() || (restored > 0 && aborted > 0 && forgotten > 0),
        "{restored} restores, {aborted} used up, {forgotten} forgetful histories"
    );
}
