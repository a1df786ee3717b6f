//! The setup that the tests of runs share: three hosts, two domains and three disks.

use crate::live::fixture::assignment_of;
use crate::live::fixture::result;
use crate::world;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Begin;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::RunDisk;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::Uuid;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use world::World;
use world::worker_id;

pub const HOSTS: [&str; 3] = ["w1", "w2", "w3"];

pub fn vm(n: u8) -> Uuid {
    Uuid::from_u128(n.into())
}

pub struct Fixture {
    pub world: World,
    pub domains: [DomainId; 2],
    /// They are in the first domain.
    pub disks: [DiskId; 3],
}

impl Fixture {
    pub fn new() -> Self {
        Self::with_sanlock(0)
    }

    /// The first `count` domains have SANLock.
    pub fn with_sanlock(count: usize) -> Self {
        let mut world = World::founded();
        let (w1, first) = world.with_domain("w1", "d1");
        let domains = [first, world.add_domain("w1", w1, "d2")];
        let disks = ["disk0", "disk1", "disk2"].map(|disk| world.add_disk("w1", w1, disk, first));
        for domain in &domains[..count] {
            world.with_sanlock(*domain, &["w1"]);
        }
        let mut fixture = Self { world, domains, disks };
        for host in HOSTS {
            fixture.connect(host, "boot");
        }
        fixture
    }

    /// Starts a new process of the worker. Its host's generation in the lockspaces is the length of its boot id, less 3.
    pub fn connect(&mut self, worker: &str, boot_id: &str) {
        self.connect_with_level(worker, boot_id, 0);
    }

    /// A worker that reports level 0 counts as one of 0.5.
    pub fn connect_with_level(&mut self, worker: &str, boot_id: &str, feature_level: u32) {
        let nonce = format!("process {}", self.world.index);
        let identity = WorkerIdentity { boot_id: boot_id.into(), feature_level, ..world::identity(worker, &nonce) };
        let owner = SessionOwner::Worker(identity);
        self.world.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce }));
        let session = self.world.session_of(worker);
        self.world.apply(Command::ReportVmHost { session });
        for domain in self.domains {
            self.world.reach(session, domain, 1 << 39);
            if self.world.state.domains.get(&domain).unwrap().sanlock.is_some() {
                self.world.join(worker, domain, self.generation(worker), true);
            }
        }
    }

    fn generation(&self, worker: &str) -> u64 {
        self.world.worker(worker).identity.boot_id.len() as u64 - 3
    }

    pub fn see(&mut self, observer: &str, domain: usize, worker: &str, state: HostState) {
        let view = HostView { generation: self.generation(worker), state, dead_at_ms: 0 };
        self.world.see(observer, self.domains[domain], worker, view);
    }

    pub fn confirm_down(&mut self, worker: &str) {
        let session = self.world.worker(worker).last_session().unwrap();
        self.commit(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id(worker), session }));
    }

    /// VM `n` writes these disks, with their current chains and with leases.
    pub fn definition(&self, n: u8, disks: &[usize], kind: BeginKind) -> BeginRun {
        let used = |at: &usize| {
            let (state, disk) = (&self.world.state, self.world.state.disks.get(&self.disks[*at]).unwrap());
            let chain = disk.volumes.iter().map(|id| (*id, state.volumes.get(id).unwrap().format)).collect();
            let domain = state.domain_of(disk).unwrap().id;
            RunDisk { domain, disk: disk.id, chain, access: Access::Write, leased: true }
        };
        BeginRun {
            devices: [].into(),
            vm: vm(n),
            name: format!("vm{n}"),
            kind,
            disks: disks.iter().map(used).collect(),
        }
    }

    pub fn request(&mut self, worker: &str, request: RunRequest) -> Reply {
        self.world.apply(Command::Run { session: self.world.session_of(worker), sequence: self.world.index, request })
    }

    pub fn begin(&mut self, worker: &str, begin: BeginRun) -> Reply {
        self.request(worker, RunRequest::Begin(begin))
    }

    #[track_caller]
    pub fn start(&mut self, worker: &str, n: u8, disks: &[usize], kind: BeginKind) -> Token {
        match self.begin(worker, self.definition(n, disks, kind)) {
            Reply::Run(token) => token,
            other => panic!("{other}"),
        }
    }

    /// Checks that the begin is refused with a hint, and changes no run.
    #[track_caller]
    pub fn refused(&mut self, worker: &str, begin: BeginRun, reason: &str) -> Refusal {
        let sums = |fixture: &Self| (fixture.world.state.runs.sum(false), fixture.world.state.attachments.sum(false));
        let before = sums(self);
        let Reply::Refused(refusal) = self.begin(worker, begin) else { panic!("no {reason}") };
        assert!(refusal.reason == reason && !refusal.hint.is_empty() && sums(self) == before, "{refusal}");
        refusal
    }

    pub fn side(&self, worker: &str, n: u8) -> Option<Token> {
        Some(self.world.state.runs.get(&vm(n))?.side_at(worker_id(worker))?.token)
    }

    pub fn end(&mut self, worker: &str, n: u8, saved: bool) {
        let end = EndRun { token: self.side(worker, n).expect("a side"), locks_free: true, saved };
        assert_eq!(self.request(worker, RunRequest::End(end)), Reply::Done);
    }

    pub fn hosts(&self, n: u8) -> Vec<String> {
        let sides = self.world.state.runs.get(&vm(n)).into_iter().flat_map(|run| &run.sides);
        sides.map(|side| self.world.state.worker_label(side.worker)).collect()
    }

    pub fn links(&self, worker: &str) -> usize {
        runs::links(&self.world.state, worker_id(worker)).len()
    }

    /// Runs a transaction, live or not, in which every stage succeeds.
    #[track_caller]
    pub fn commit(&mut self, spec: Spec) {
        let txn = self.world.begin(spec);
        self.finish(txn);
    }

    #[track_caller]
    pub fn commit_discarding_saves(&mut self, spec: Spec) {
        let txn = TxnId::derive("discarding", &[&self.world.index.to_be_bytes()]);
        self.world.apply(Command::Begin(Begin { discards_saves: true, ..self.world.request_for(txn, spec) }));
        self.finish(txn);
    }

    #[track_caller]
    pub fn finish(&mut self, txn: TxnId) {
        while !self.world.phase(txn).is_final() {
            let (worker, assignment) = assignment_of(&self.world, txn).expect("an attempt");
            let report = match &assignment.order {
                Order::Live(order) if order.action == LiveAction::Mirror => {
                    result(&self.world.state, order, LiveOutcome::Ready)
                }
                Order::Live(order) => result(&self.world.state, order, LiveOutcome::Applied),
                order => world::done(order).unwrap(),
            };
            self.world.report(self.world.session_of(&worker), assignment.token, report);
        }
        assert_eq!(self.world.phase(txn).as_str(), "committed", "{:?}", self.world.phase(txn));
    }

    #[track_caller]
    pub fn fails(&mut self, spec: Spec, reason: &str) {
        let txn = self.world.begin(spec);
        assert_eq!(self.world.refusal_of(txn).reason, reason, "{}", self.world.refusal_of(txn));
    }
}
