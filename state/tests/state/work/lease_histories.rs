//! Random histories of hosts that lose power, the members or their lockspace while they write in place. A model knows
//! which hosts can really write, and observers report old views of it. No attempt may be closed
//! while it can still write.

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
use crate::world::done_with;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::Fixture;
use world::World;

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];

#[derive(Clone, Copy, Debug)]
enum Action {
    Resize,
    /// Makes a snapshot, or merges it in place.
    ChangeChain,
    Work,
    /// Like `Work`, but a running attempt stops without finishing.
    StopWork,
    PowerOff,
    Restart,
    /// sanlock kills the holder, and the host joins again.
    LoseLockspace,
    /// Another worker reports a view of the host, which may be old.
    Observe,
}

const WEIGHTS: &[(u64, Step<Action>)] = &[
    (3, Own(Action::Resize)),
    (3, Own(Action::ChangeChain)),
    (6, Own(Action::Work)),
    (2, Own(Action::StopWork)),
    (2, Own(Action::PowerOff)),
    (2, Own(Action::Restart)),
    (2, Own(Action::LoseLockspace)),
    (8, Own(Action::Observe)),
    (2, Step::Pass(20_000)),
    (2, Step::LoseWorker),
    (1, Step::Abort(Target::Open)),
    (1, Step::Reload),
];

#[derive(Default)]
struct Host {
    is_off: bool,
    boots: u32,
    generation: u64,
    /// The attempt that can write. A lost session does not stop it.
    writes: Option<Token>,
    /// Everything that an observer may ever have seen of this host.
    views: Vec<HostView>,
}

impl Host {
    fn show(&mut self, state: HostState) {
        self.views.push(HostView { generation: self.generation, state, dead_at_ms: 0 });
    }

    /// The host joins the lockspace again.
    fn next_generation(&mut self) {
        self.generation += 1;
        self.show(HostState::Live);
    }
}

struct LeaseHistory {
    world: World,
    domain: DomainId,
    disk: DiskId,
    hosts: [Host; 3],
    coverage: Coverage,
}

impl LeaseHistory {
    fn new() -> Self {
        let Fixture { mut world, domain, disk, .. } = Fixture::new();
        world.with_sanlock(domain, &["w1"]);
        let mut history = Self { world, domain, disk, hosts: Default::default(), coverage: Coverage::default() };
        for at in 0..WORKERS.len() {
            history.hosts[at].next_generation();
            history.connect(at);
        }
        history
    }

    fn is_live(&self, at: usize) -> bool {
        !self.hosts[at].is_off && self.world.worker(WORKERS[at]).is_live()
    }

    fn connect(&mut self, at: usize) {
        let (name, nonce) = (WORKERS[at], format!("process {}", self.world.index));
        let boot_id = format!("boot {}", self.hosts[at].boots);
        let owner = SessionOwner::Worker(WorkerIdentity { boot_id, ..world::identity(name, &nonce) });
        self.world.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce }));
        self.world.reach(self.world.session_of(name), self.domain, 1 << 40);
        self.join(at);
    }

    /// The last host has no watchdog.
    fn join(&mut self, at: usize) {
        self.world.join(WORKERS[at], self.domain, self.hosts[at].generation, at < 2);
    }

    fn in_place(&self, at: usize) -> Option<Assignment> {
        self.world.assignments(WORKERS[at]).into_iter().find(|assignment| assignment.lease.is_some())
    }

    fn end(&mut self, at: usize, assignment: &Assignment, report: Option<Report>) {
        let report = report.or_else(|| done_with(&assignment.order, &assignment.stream)).expect("a report");
        self.hosts[at].writes = None;
        self.world.report(self.world.session_of(WORKERS[at]), assignment.token, report);
    }

    /// Starts the worker's leased attempt, or ends it.
    fn work(&mut self, at: usize, stops: bool) {
        let Some(assignment) = self.in_place(at) else {
            return self.world.work(WORKERS[at], self.world.session_of(WORKERS[at]));
        };
        if self.hosts[at].writes == Some(assignment.token) {
            self.end(at, &assignment, stops.then_some(Report::Stopped));
        } else if assignment.lease.as_ref().is_some_and(|lease| lease.generation == self.hosts[at].generation) {
            self.hosts[at].writes = Some(assignment.token);
        } else {
            let (reason, message) = ("LOCKSPACE_UNUSABLE".to_owned(), "another generation".to_owned());
            self.end(at, &assignment, Some(Report::Failed { reason, message, hint: String::new() }));
        }
    }

    /// Prefers the host that writes or is about to, because only that one can be fenced.
    fn pick_host(&self, rng: &mut Rng) -> usize {
        let is_busy = |at: &usize| self.hosts[*at].writes.is_some() || self.in_place(*at).is_some();
        if let Some(at) = (0..WORKERS.len()).find(is_busy)
            && rng.chance(50)
        {
            return at;
        }
        rng.index(WORKERS.len())
    }

    fn begin_if_idle(&mut self, spec: Spec) {
        if self.world.state.open_txns() == 0 {
            self.world.begin(spec);
        }
    }

    fn change_chain(&mut self) {
        let disk = self.disk;
        let chain = &self.world.state.disks.get(&disk).expect("the disk").volumes;
        let spec = if chain.len() == 1 {
            Spec::CreateSnapshot { disk, name: world::name("s"), description: String::new() }
        } else {
            Spec::DeleteSnapshot { disk, volume: chain[0], in_place: true }
        };
        self.begin_if_idle(spec);
    }

    fn power_off(&mut self, at: usize) {
        if self.world.worker(WORKERS[at]).is_live() {
            self.world.lose(WORKERS[at]);
        }
        let host = &mut self.hosts[at];
        host.is_off = true;
        host.writes = None;
        host.show(HostState::Silent);
        host.show(HostState::Dead);
    }

    fn lose_lockspace(&mut self, at: usize) {
        self.hosts[at].writes = None;
        self.hosts[at].next_generation();
        if self.is_live(at) {
            self.join(at);
        }
    }

    fn observe(&mut self, at: usize, rng: &mut Rng) {
        let observer = rng.index(WORKERS.len());
        if observer == at || !self.is_live(observer) {
            return;
        }
        let views = &self.hosts[at].views;
        let age = rng.index(3).min(views.len() - 1);
        let view = views[views.len() - 1 - age];
        self.world.see(WORKERS[observer], self.domain, WORKERS[at], view);
    }

    fn restart(&mut self, at: usize) {
        if std::mem::take(&mut self.hosts[at].is_off) {
            self.hosts[at].boots += 1;
            self.hosts[at].next_generation();
        }
        self.connect(at);
    }
}

impl History for LeaseHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachEntry;

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let at = self.pick_host(rng);
        match action {
            Action::Resize => self.begin_if_idle(Spec::ResizeDisk { disk: self.disk, size: self.world.index << 20 }),
            Action::ChangeChain => self.change_chain(),
            Action::Work if self.is_live(at) => self.work(at, false),
            Action::StopWork if self.is_live(at) => self.work(at, true),
            Action::PowerOff => self.power_off(at),
            Action::Restart if !self.is_live(at) => self.restart(at),
            Action::LoseLockspace if !self.hosts[at].is_off => self.lose_lockspace(at),
            Action::Observe => self.observe(at, rng),
            Action::Work | Action::StopWork | Action::Restart | Action::LoseLockspace => {}
        }
    }

    fn check(&mut self) {
        for (at, name) in WORKERS.into_iter().enumerate() {
            let is_open = self.hosts[at].writes.is_none_or(|token| self.world.state.attempt(token).is_some());
            assert!(is_open, "the attempt of {name} was closed while it could write");
            if self.in_place(at).is_some_and(|assignment| matches!(assignment.order, Order::MergeInPlace(_))) {
                self.coverage.reach("merge in place");
            }
        }
    }

    /// With all hosts back, all work ends and SANLock can be turned off.
    fn finish(&mut self) -> Coverage {
        for _ in 0..20 {
            for at in 0..WORKERS.len() {
                if self.is_live(at) { self.work(at, false) } else { self.restart(at) }
            }
            self.world.pass(30_000);
        }
        assert_eq!(self.world.state.open_txns(), 0);
        let disable = self.world.begin(Spec::Domain(DomainChange::DisableSanlock { domain: self.domain }));
        assert_eq!(self.world.phase(disable).as_str(), "committed");
        std::mem::take(&mut self.coverage)
    }
}

#[test]
fn no_attempt_is_fenced_while_it_can_write() {
    let driver = Driver { histories: histories::count(96, 200), steps: 100..140, weights: vec![Weights::of(WEIGHTS)] };
    driver.run(|_| LeaseHistory::new()).assert_reached(&["WorkerFenced", "merge in place"]);
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    Driver { histories: 4, steps: 100..140, weights: vec![Weights::of(WEIGHTS)] }.logs(|_| LeaseHistory::new())
}
