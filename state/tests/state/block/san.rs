//! A small cluster with one block domain, for tests that follow single extents.

use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::maps;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::block::Allocation;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;

pub const EXTENTS: u64 = 16;

/// Worker w1, a file domain, and a block domain of 16 extents and 8 volumes.
pub struct San {
    pub world: World,
    pub file: DomainId,
    pub domain: DomainId,
}

impl San {
    pub fn new() -> Self {
        let mut world = World::founded();
        let (_, file) = world.with_domain("w1", "nfs");
        let domain = world.add_block_domain("w1", "san", EXTENTS as u32, 8);
        Self { world, file, domain }
    }

    /// Starts a worker that reaches the block domain.
    pub fn start(&mut self, identity: WorkerIdentity) {
        let (worker, nonce) = (identity.name.to_string(), self.world.index.to_string());
        self.world.apply(Command::OpenSession(OpenSession {
            owner: SessionOwner::Worker(identity),
            ttl_ms: 10_000,
            nonce,
        }));
        self.world.reach(self.world.session_of(&worker), self.domain, 0);
    }

    /// Runs `action` while only w2 takes work.
    pub fn at_w2<T>(&mut self, action: impl FnOnce(&mut Self) -> T) -> T {
        self.world.begin(Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") }));
        let result = action(self);
        self.world.begin(Spec::Worker(WorkerChange::Undrain { worker: worker_id("w1") }));
        result
    }

    pub fn confirm_down(&mut self, worker: &str) {
        let session = self.world.worker(worker).last_session().unwrap();
        self.commit(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id(worker), session }));
    }

    /// The live workers do all that they are assigned.
    pub fn work(&mut self) {
        for worker in ["w1", "w2"].repeat(3) {
            if self.world.state.workers.get(&worker_id(worker)).is_some_and(|row| row.is_live()) {
                self.world.work(worker, self.world.session_of(worker));
            }
        }
    }

    pub fn assign_deletions(&mut self) {
        self.world.apply(Command::Collect { garbage: self.world.state.garbage.values().map(|row| row.id).collect() });
    }

    pub fn collect(&mut self) {
        self.work();
        self.assign_deletions();
        self.work();
    }

    pub fn commit(&mut self, spec: Spec) {
        let txn = self.world.begin(spec);
        self.finish(txn);
    }

    pub fn finish(&mut self, txn: TxnId) {
        self.work();
        assert_eq!(self.world.phase(txn).as_str(), "committed", "{:?}", self.world.state.txns.get(&txn));
    }

    pub fn abort(&mut self, txn: TxnId) {
        self.world.apply(Command::Abort { txn, reason: String::new() });
    }

    pub fn refusal(&mut self, spec: Spec) -> Refusal {
        let txn = self.world.begin(spec);
        self.world.refusal_of(txn).clone()
    }

    pub fn create(&self, disk: &str, format: Format, extents: u64) -> Spec {
        let (name, domain, size) = (name(disk), self.domain, extents * EXTENT);
        Spec::CreateDisk { name, domain, size, format, preallocated: false, description: String::new() }
    }

    pub fn import(&self, extents: u64) -> Spec {
        let (domain, file_size) = (self.domain, extents * EXTENT);
        Spec::ImportDisk { name: name("new"), domain, format: Format::Raw, file_size, allocated_bytes: 4096 }
    }

    pub fn add_disk(&mut self, disk: &str, extents: u64) -> DiskId {
        self.commit(self.create(disk, Format::Raw, extents));
        self.world.state.disk_named(&name(disk)).unwrap().id
    }

    pub fn snapshot(&mut self, disk: DiskId, snapshot: &str) {
        self.commit(Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() });
    }

    pub fn attempt(&self, txn: TxnId) -> Option<Assignment> {
        ["w1", "w2"].into_iter().flat_map(|worker| self.world.assignments(worker)).find(|at| at.txn == txn)
    }

    /// The top volume that the transaction's attempt writes.
    pub fn written(&self, txn: TxnId) -> Allocation {
        maps(&self.attempt(txn).expect("an attempt").order)[0].volumes.last().unwrap().allocation.clone()
    }

    pub fn report(&mut self, txn: TxnId, report: Report) {
        self.world.end_attempt(txn, Some(report));
    }

    pub fn checkpoint(&mut self, txn: TxnId) {
        let (resume_point, wanted) = (vec![1], Vec::new());
        self.report(txn, Report::Checkpoint { durable_bytes: 4096, resume_point, allocated_bytes: None, wanted });
    }

    pub fn releases(&self, worker: &str) -> Vec<Assignment> {
        let all = self.world.assignments(worker).into_iter();
        all.filter(|at| matches!(at.order, Order::ReleaseExtents(_))).collect()
    }

    pub fn used(&self) -> u64 {
        let capacity = block::capacity(&self.world.state, self.domain).unwrap();
        (capacity.total_bytes - capacity.free_bytes) / EXTENT
    }

    pub fn change(&mut self, change: DomainChange) -> TxnId {
        self.world.begin(Spec::Domain(change))
    }
}
