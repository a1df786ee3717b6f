//! Random histories of hosts that lose power, the members or their lockspace while they write in place. A model knows
//! which hosts can really write, and observers report old views of it. No attempt may be closed
//! while it can still write.

use crate::world;
use crate::world::done_with;
use proptest::prelude::*;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::events::Kind;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::Fixture;
use world::World;

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Begin,
    Work,
    /// Like `Work`, but a running attempt stops without finishing.
    StopWork,
    PassTime,
    /// The host is cut off from the members.
    Disconnect,
    PowerOff,
    Restart,
    /// sanlock kills the holder, and the host joins again.
    LoseLockspace,
    /// Another worker reports a view of the host, which may be old.
    Observe,
    AbortOrReload,
}

/// Each action, and how often it is chosen.
const WEIGHTS: [(Action, usize); 10] = [
    (Action::Begin, 3),
    (Action::Work, 3),
    (Action::StopWork, 1),
    (Action::PassTime, 1),
    (Action::Disconnect, 1),
    (Action::PowerOff, 1),
    (Action::Restart, 1),
    (Action::LoseLockspace, 1),
    (Action::Observe, 4),
    (Action::AbortOrReload, 1),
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

struct History {
    world: World,
    domain: DomainId,
    disk: DiskId,
    hosts: [Host; 3],
}

impl History {
    fn new() -> Self {
        let Fixture { mut world, domain, disk, .. } = Fixture::new();
        world.with_sanlock(domain, &["w1"]);
        let mut history = Self { world, domain, disk, hosts: Default::default() };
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

    fn begin(&mut self, pick: usize) {
        let (disk, state) = (self.disk, &self.world.state);
        let chain = &state.disks.get(&disk).expect("the disk").volumes;
        let spec = match chain.len() {
            _ if pick.is_multiple_of(2) => Spec::ResizeDisk { disk, size: self.world.index << 20 },
            1 => Spec::CreateSnapshot { disk, name: world::name("s"), description: String::new() },
            _ => Spec::DeleteSnapshot { disk, volume: chain[0], in_place: true },
        };
        if state.open_txns() == 0 {
            self.world.begin(spec);
        }
    }

    fn take(&mut self, (action, at, pick): (Action, usize, usize)) {
        let other = pick % WORKERS.len();
        match action {
            Action::Begin => self.begin(pick),
            Action::Work | Action::StopWork if self.is_live(at) => self.work(at, action == Action::StopWork),
            Action::PassTime => self.world.pass(20_000),
            Action::Disconnect | Action::PowerOff => {
                if self.world.worker(WORKERS[at]).is_live() {
                    self.world.lose(WORKERS[at]);
                }
                if action == Action::PowerOff {
                    (self.hosts[at].is_off, self.hosts[at].writes) = (true, None);
                    self.hosts[at].show(HostState::Silent);
                    self.hosts[at].show(HostState::Dead);
                }
            }
            Action::Restart if !self.is_live(at) => self.restart(at),
            Action::LoseLockspace if !self.hosts[at].is_off => {
                self.hosts[at].writes = None;
                self.hosts[at].next_generation();
                if self.is_live(at) {
                    self.join(at);
                }
            }
            Action::Observe if self.is_live(other) && other != at => {
                let views = &self.hosts[at].views;
                let view = views[views.len() - 1 - (pick / 3 % 3).min(views.len() - 1)];
                self.world.see(WORKERS[other], self.domain, WORKERS[at], view);
            }
            Action::AbortOrReload if pick.is_multiple_of(2) => {
                let open = self.world.state.open_txns_from(0).next().map(|txn| txn.id);
                if let Some(txn) = open {
                    _ = self.world.apply(Command::Abort { txn, reason: "no".into() });
                }
            }
            Action::AbortOrReload => {
                self.world.state = State::from_rows(self.world.state.to_rows()).expect("rows decode")
            }
            Action::Work | Action::StopWork | Action::Restart | Action::LoseLockspace | Action::Observe => {}
        }
        for (name, host) in WORKERS.iter().zip(&self.hosts) {
            let is_open = host.writes.is_none_or(|token| self.world.state.attempt(token).is_some());
            assert!(is_open, "the attempt of {name} was closed while it could write");
        }
    }

    fn restart(&mut self, at: usize) {
        if std::mem::take(&mut self.hosts[at].is_off) {
            self.hosts[at].boots += 1;
            self.hosts[at].next_generation();
        }
        self.connect(at);
    }

    /// With all hosts back, all work ends and SANLock can be turned off.
    fn heal(&mut self) {
        for _ in 0..20 {
            for at in 0..WORKERS.len() {
                if self.is_live(at) { self.work(at, false) } else { self.restart(at) }
            }
            self.world.pass(30_000);
        }
        assert_eq!(self.world.state.open_txns(), 0);
        let disable = self.world.begin(Spec::Domain(DomainChange::DisableSanlock { domain: self.domain }));
        assert_eq!(self.world.phase(disable).as_str(), "committed");
    }
}

#[test]
fn no_attempt_is_fenced_while_it_can_write() {
    let cases = crate::histories::count(48, 200);
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let actions: Vec<_> =
        WEIGHTS.into_iter().flat_map(|(action, weight)| std::iter::repeat_n(action, weight)).collect();
    let action = (0u8..17).prop_map(move |index| actions[usize::from(index)]);
    let steps = prop::collection::vec((action, 0..WORKERS.len(), 0usize..18), 100..140);
    let (mut fences, mut merges) = (0, 0);
    for _ in 0..cases {
        let mut history = History::new();
        for step in proptest::strategy::ValueTree::current(&steps.new_tree(&mut runner).expect("steps")) {
            history.take(step);
            merges += (0..WORKERS.len())
                .filter_map(|at| history.in_place(at))
                .filter(|at| matches!(at.order, Order::MergeInPlace(_)))
                .count();
        }
        history.heal();
        fences += history.world.state.events.values().filter(|event| event.kind == Kind::WorkerFenced).count();
    }
    assert!(fences > 0 && merges > 0, "{fences} fences, {merges} steps with a merge");
}
