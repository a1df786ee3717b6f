//! Runs the metadata plane against a simulated storage and a model of user expectations. Work orders run fully, partly,
//! twice, late or never. After each entry, the catalog and the storage together must match the model.

pub mod actions;
mod compare;
mod effects;
mod executor;
pub mod model;
mod rules;
mod steps;
mod storage;

use crate::histories::Coverage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Rng;
use crate::world::World;
use actions::Action;
use effects::Moment;
use effects::host_of;
use executor::Reach;
use model::Model;
use model::ModelDomain;
use model::Requested;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::Begin;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::invariants;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use storage::Blocks;
use storage::Directory;
use storage::Storage;

pub const WORKERS: [&str; 3] = ["w1", "w2", "w3"];

/// The actual state of a host, regardless of what the cluster knows.
#[derive(Clone, Debug, Default)]
struct Machine {
    boot: u32,
    process: u32,
    session: Option<SessionRef>,
}

/// An unreported order, which the worker may still execute.
#[derive(Clone, Debug)]
struct Hanging {
    host: usize,
    boot: u32,
    process: u32,
    in_place: bool,
    assignment: Assignment,
}

/// Transactions that are remembered after their end. Few, so that forgetting them is seen, too.
const FINISHED_TXNS_MAX: usize = 30;

/// A new cluster with two domains and no live workers.
pub struct Founded {
    world: World,
    storage: Storage,
    model: Model,
}

impl Founded {
    pub fn new() -> Self {
        let settings = Settings {
            finished_txns_max: FINISHED_TXNS_MAX as u64,
            finished_noops_max: 3,
            gc_plans_max: 3,
            gc_plan_kept_ms: 120_000,
            attempts_max: 4,
            retention_ms: 30_000,
            chain_max: 6,
            state_hash_every: 0,
            ..Settings::default()
        };
        let mut world = World::founded_with(settings);
        let session = world.open_worker("w0", "p0");
        let (mut storage, mut model) = (Storage::default(), Model::default());
        for name in ["d0", "d1"] {
            let id = world.add_domain("w0", session, name);
            storage.domains.entry(id).or_default().name = name.to_owned();
            let (name, path) = (name.to_owned(), format!("/srv/{name}"));
            model.domains.insert(id, ModelDomain { name, path, active: true, retention_ms: None });
        }
        world.apply(Command::CloseSession(session));
        Self { world, storage, model }
    }

    pub fn entries(&self) -> &[Entry] {
        &self.world.entries
    }
}

pub struct ContentsHistory {
    world: World,
    storage: Storage,
    model: Model,
    machines: [Machine; 3],
    hanging: Vec<Hanging>,
    reported: Vec<(SessionRef, Token, Report)>,
    /// Files that guests have open.
    guests: BTreeMap<(DiskId, usize), usize>,
    clients: Vec<SessionRef>,
    writes: u64,
    drawn: u64,
    rng: Rng,
    trace: Vec<String>,
    coverage: Coverage,
}

type Checked<T = ()> = Result<T, String>;

impl ContentsHistory {
    pub fn new(base: &Founded) -> Self {
        Self {
            world: base.world.fork(),
            storage: base.storage.clone(),
            model: base.model.clone(),
            machines: Default::default(),
            hanging: Vec::new(),
            reported: Vec::new(),
            guests: BTreeMap::new(),
            clients: Vec::new(),
            writes: 0,
            drawn: 0,
            rng: Rng(0),
            trace: Vec::new(),
            coverage: Coverage::default(),
        }
    }

    /// Applies one entry and checks the result.
    fn apply_checked(&mut self, command: Command) -> Checked<Reply> {
        self.trace.push(format!("{:>7} ms  {command:?}", self.world.now_ms));
        let before = self.world.state.clone();
        let reply = self.world.apply(command.clone());
        crate::world::check_after(self.world.index, &self.world.state)?;
        self.sessions_changed(&before, &command, &reply);
        self.outcomes(&before)?;
        self.guests_follow();
        self.model.check(&self.world.state, &self.storage)?;
        Ok(reply)
    }

    fn sessions_changed(&mut self, before: &State, command: &Command, reply: &Reply) {
        let ended: Vec<SessionRef> = match command {
            Command::CloseSession(session) => vec![*session],
            Command::ExpireSessions { sessions } => sessions.clone(),
            _ => Vec::new(),
        };
        for session in ended.iter().filter(|session| before.sessions.get(&session.id).is_some()) {
            self.clients.retain(|client| client != session);
            self.model.client_ended(session.id);
            for (machine, host) in self.machines.iter_mut().zip(&mut self.model.hosts) {
                if machine.session == Some(*session) {
                    machine.session = None;
                    host.live = false;
                }
            }
        }
        if let (Command::OpenSession(open), Reply::Session { session, .. }) = (command, reply) {
            match &open.owner {
                SessionOwner::Client(_) => {
                    if !self.clients.contains(session) {
                        self.clients.push(*session);
                        self.model.client_opened(session.id, &open.nonce);
                    }
                }
                SessionOwner::Worker(identity) => self.worker_opened(before, identity, *session),
            }
        }
    }

    fn worker_opened(&mut self, before: &State, identity: &WorkerIdentity, session: SessionRef) {
        let at = host_of(identity.id);
        let host = &mut self.model.hosts[at];
        (host.known, host.live, host.last_session) = (true, true, session.id);
        self.machines[at].session = Some(session);
        let known = before.workers.get(&identity.id);
        if known.is_some_and(|worker| worker.identity.boot_id != identity.boot_id) {
            self.model.fenced(at);
        }
    }

    /// Processes the transactions that ended with this entry, in request order.
    fn outcomes(&mut self, before: &State) -> Checked {
        let after = self.world.state.clone();
        let mut rows: Vec<_> = after.txns.values().collect();
        rows.sort_by_key(|txn| txn.began_index);
        for row in rows {
            let Some(requested) = self.model.requested.get(&row.id).cloned() else { continue };
            if requested.ended.is_some() && !before.txns.contains(&row.id) {
                return Err(format!("{} was done before, and is begun once more", row.id));
            }
            let ended = row.phase.is_final().then(|| row.phase.as_str());
            if requested.ended == ended {
                continue;
            }
            if requested.ended.is_some() {
                return Err(format!("{} was {:?} and is {ended:?} now", row.id, requested.ended));
            }
            if let Some(requested) = self.model.requested.get_mut(&row.id) {
                requested.ended = ended;
            }
            self.coverage.reach(format!("{} {}", requested.begin.spec.kind(), row.phase.as_str()));
            match &row.phase {
                Phase::Committed(outcome) => {
                    let moment = Moment { before, after: &after, storage: &self.storage, sent: requested.sent };
                    let done = self.model.done(&requested.begin.spec, outcome, &moment);
                    done.map_err(|wrong| format!("{}: {wrong}", row.summary))?;
                }
                _ => self.not_done(&requested.begin.spec, &row.phase)?,
            }
        }
        let lost =
            self.model.requested.iter().find(|(id, requested)| requested.ended.is_none() && !after.txns.contains(id));
        match lost {
            Some((id, _)) => Err(format!("transaction {id} is forgotten before it ended")),
            None => Ok(()),
        }
    }

    /// A file keeps the size that a failed resize gave it; data past the catalog's size is not read. A failed attach
    /// must report if it marked the domain on storage.
    fn not_done(&mut self, spec: &Spec, phase: &Phase) -> Checked {
        if let (Spec::Domain(DomainChange::Attach(attach)), Phase::Aborted(refusal)) = (spec, phase)
            && let Some(away) = self.model.away.get_mut(&attach.domain)
        {
            let taken = self.storage.domains.get(&attach.domain).is_some_and(|place| place.given_up.is_none());
            away.warned_of_mark |= refusal.message.as_str().contains("may still name this cluster");
            if taken && !away.warned_of_mark {
                return Err(format!("domain {} was taken without a warning: {refusal}", attach.name));
            }
        }
        if let Spec::ResizeDisk { disk, size } = spec
            && let Some(row) = self.model.disks.get_mut(disk)
        {
            row.size_most = row.size_most.max(*size);
        }
        Ok(())
    }

    /// Guests run where their disks are attached, with the file open that was there when they started.
    fn guests_follow(&mut self) {
        let writing: Vec<(DiskId, usize)> =
            self.model.attached.iter().filter(|at| at.write).map(|at| (at.disk, at.host)).collect();
        self.guests.retain(|guest, _| writing.contains(guest));
        for guest in writing {
            if self.guests.contains_key(&guest) {
                continue;
            }
            let file = self.world.state.disks.get(&guest.0).and_then(|disk| {
                let placement = self.world.state.placements.get(&disk.placement)?;
                let dir = self.storage.dir(placement.domain, &placement.id.to_string())?;
                dir.files.get(disk.volumes.last()?).copied()
            });
            if let Some(file) = file {
                self.guests.insert(guest, file);
            }
        }
        for (machine, host) in self.machines.iter_mut().zip(&self.model.hosts) {
            if !host.live {
                machine.session = None;
            }
        }
    }

    fn begin(&mut self, spec: Spec) -> Checked<TxnId> {
        // If more transactions ended in one millisecond than are kept, the newest could be pruned at once. Prevent
        // that.
        let ended_now = self.world.state.txns.values().filter(|txn| txn.finished_ms == self.world.now_ms).count();
        self.world.now_ms += u64::from(ended_now * 2 >= FINISHED_TXNS_MAX);
        self.drawn += 1;
        let id = TxnId::derive("plane request", &[&self.drawn.to_be_bytes()]);
        let wait = self.rng.one_of(&[0, 5_000, 60_000]);
        let begin = Begin {
            id,
            request_hash: *crate::world::blake3_of(&spec),
            not_after_ms: self.world.now_ms + 400_000,
            looked_up_ms: self.world.now_ms,
            unix_ms: 0,
            initiator: "test".into(),
            reason: "history".into(),
            lock_wait_ms: wait,
            spec: spec.clone(),
            under: None,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        };
        let mut sent = Blocks::new();
        if let Spec::ImportDisk { file_size, .. } = &spec {
            for block in (0..file_size / storage::BLOCK).filter(|block| block % 2 == 0) {
                self.writes += 1;
                sent.insert(block, self.writes);
            }
        }
        let reasons = self.model.reasons(&spec);
        self.model.requested.insert(id, Requested { begin: begin.clone(), ended: None, sent });
        let known_reason = |reason: &str| rules::KNOWN.contains(&reason);
        match self.apply_checked(Command::Begin(begin))? {
            Reply::Txn(_) => {}
            Reply::Refused(_) => {
                self.model.requested.remove(&id);
                return Ok(id);
            }
            other => return Err(format!("a request was answered with {other}")),
        }
        match self.world.state.txns.get(&id).map(|txn| &txn.phase) {
            Some(Phase::Refused(refusal)) => {
                let reason = refusal.reason.as_str();
                if known_reason(reason) && !reasons.must.contains(reason) && !reasons.may.contains(reason) {
                    return Err(format!("it was refused, and by the model that is not so: {refusal}"));
                }
            }
            _ if reasons.must.is_empty() => {}
            _ => return Err(format!("it was not refused, although {:?}", reasons.must)),
        }
        Ok(id)
    }

    fn arrive(&mut self, at: usize, rebooted: bool) -> Checked {
        let machine = &mut self.machines[at];
        machine.process += 1;
        machine.boot += u32::from(rebooted);
        let process = format!("p{}", machine.process);
        let boot_id = format!("boot {}", machine.boot);
        let name = WORKERS[at];
        let open = OpenSession {
            owner: SessionOwner::Worker(WorkerIdentity { boot_id, ..crate::world::identity(name, &process) }),
            ttl_ms: 10_000,
            nonce: format!("{name} {process}"),
        };
        let Reply::Session { session, .. } = self.apply_checked(Command::OpenSession(open))? else {
            return Err("a worker got no session".to_owned());
        };
        self.look_around(at, session)
    }

    /// Executes an assignment and returns its report. The assignment no longer counts as hanging.
    fn carry_out(&mut self, at: usize, assignment: &Assignment, reach: Reach) -> Option<Report> {
        self.hanging.retain(|hanging| hanging.assignment.token != assignment.token || hanging.host != at);
        let sent = self.model.requested.get(&assignment.txn).map(|requested| requested.sent.clone());
        executor::do_order(&mut self.storage, assignment, reach, sent.as_ref())
    }

    /// Reboots all hosts, completes all orders and runs all collectors. Everything must end, and the storage must match
    /// the catalog exactly.
    fn heal(&mut self) -> Checked {
        for client in self.clients.clone() {
            self.apply_checked(Command::CloseSession(client))?;
        }
        self.hanging.clear();
        for (at, name) in WORKERS.iter().enumerate() {
            self.arrive(at, true)?;
            let worker = crate::world::worker_id(name);
            self.begin(Spec::Worker(WorkerChange::Undrain { worker }))?;
        }
        let domains: Vec<_> = self.model.domains.keys().copied().collect();
        for id in self.model.held.clone() {
            self.begin(Spec::Garbage(GarbageOrder::Unhold { garbage: id }))?;
        }
        let mut audited = false;
        for round in 0..200 {
            for domain in domains.clone() {
                if self.model.domains.get(&domain).is_some_and(|row| !row.active) {
                    self.begin(Spec::Domain(DomainChange::Activate { domain }))?;
                }
            }
            self.begin_merges()?;
            for at in 0..WORKERS.len() {
                self.do_all(at)?;
            }
            let garbage = self.world.state.garbage.values().map(|garbage| garbage.id).collect();
            self.apply_checked(Command::Collect { garbage })?;
            let state = &self.world.state;
            let quiet = state.open_txns() == 0 && state.garbage.is_empty() && state.projections.is_empty();
            if quiet && round > 0 {
                if audited {
                    return self.nothing_is_left();
                }
                // Audits find what late attempts left behind.
                audited = true;
                for domain in self.model.domains.keys().copied().collect::<Vec<_>>() {
                    self.audit_of(domain, true)?;
                }
            }
            self.world.now_ms += 5_000;
            self.apply_checked(Command::Tick)?;
        }
        let open: Vec<_> = self.world.state.txns.values().filter(|txn| !txn.phase.is_final()).collect();
        Err(format!("it does not end: {open:?}; garbage {:?}", self.world.state.garbage.values().collect::<Vec<_>>()))
    }

    fn do_all(&mut self, at: usize) -> Checked {
        let Some(session) = self.machines[at].session else { return Ok(()) };
        self.look_around(at, session)?;
        for assignment in self.world.state.assignments(crate::world::worker_id(WORKERS[at]), 256) {
            let Some(report) = self.carry_out(at, &assignment, Reach::End) else { continue };
            self.apply_checked(Command::ReportAttempt { session, token: assignment.token, report })?;
        }
        Ok(())
    }

    /// Whether it is no longer known if the attempt that made this directory committed. Such a directory is reported
    /// but never deleted.
    fn may_have_won(&self, dir: &Directory) -> bool {
        match self.world.state.txns.get(&dir.txn) {
            None => true,
            Some(txn) => matches!(txn.spec, Spec::CloneLinked { snapshot: None, .. }),
        }
    }

    fn nothing_is_left(&self) -> Checked {
        let state = &self.world.state;
        invariants::check(state).map_err(|wrong| wrong.join("; "))?;
        if !state.locks.is_empty() || !state.jobs.is_empty() {
            return Err(format!("locks or jobs are left: {:?}", state.locks));
        }
        for (id, place) in &self.storage.domains {
            if let Some(away) = self.model.away.get(id) {
                // Late attempts may have left files behind; the next cluster to attach the domain audits it.
                let kept =
                    away.catalog.contents.placements.iter().all(|row| place.dirs.contains_key(&row.id.to_string()));
                if !kept || (place.given_up.is_none() && !away.warned_of_mark) {
                    return Err(format!("detached domain {} is not whole", place.name));
                }
                continue;
            }
            let Some(domain) = state.domains.get(id) else {
                return Err(format!("domain {} has an unknown directory on the storage", place.name));
            };
            if place.given_up.is_some() || place.name != domain.name.as_str() {
                return Err(format!("domain {} is {place:?} on the storage", domain.name));
            }
            for (name, dir) in &place.dirs {
                let row = state.placements.values().find(|row| row.id.to_string() == *name);
                let disk = row.and_then(|row| state.disks.get(&row.disk));
                let Some(disk) = disk else {
                    if self.may_have_won(dir) {
                        continue;
                    }
                    return Err(format!("unknown directory {name} made by {} is on the storage", dir.creator));
                };
                let volumes: Vec<_> =
                    disk.volumes.iter().filter_map(|id| state.volumes.get(id)).map(Into::into).collect();
                let words = executor::words_of(disk.name.as_str(), &disk.description, &volumes);
                if dir.words != words {
                    return Err(format!("beside disk {} stands: {}; it should be: {words}", disk.name, dir.words));
                }
            }
        }
        Ok(())
    }
}

fn or_panic<T>(checked: Checked<T>) -> T {
    checked.unwrap_or_else(|wrong| panic!("{wrong}"))
}

impl History for ContentsHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::BySubject;

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn prepare(&mut self, rng: &mut Rng) {
        self.rng = Rng(rng.next());
        or_panic(self.prelude());
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        self.rng = Rng(rng.next());
        or_panic(self.take(action));
    }

    fn finish(&mut self) -> Coverage {
        or_panic(self.heal());
        std::mem::take(&mut self.coverage)
    }

    fn apply(&mut self, command: Command) -> Reply {
        or_panic(self.apply_checked(command))
    }

    /// Time advances in one entry of its own, so that its effects are seen before the next command.
    fn pass(&mut self, ms: u64) {
        self.world.now_ms += ms;
        self.apply(Command::Tick);
    }

    fn trace(&mut self) -> Vec<String> {
        self.trace.clone()
    }
}
