//! The setup that tests of one disk share.

use super::MEMBER_LEVEL;
use super::World;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_state::command::SessionRef;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;

/// A worker `w1`, a domain, and a raw disk of 1 MiB that is half allocated and has a hash.
pub struct Fixture {
    pub world: World,
    pub worker: SessionRef,
    pub domain: DomainId,
    pub disk: DiskId,
}

impl Fixture {
    pub fn new() -> Self {
        Self::at_level(MEMBER_LEVEL.get())
    }

    pub fn at_level(level: u32) -> Self {
        Self::in_world(World::founded_at(level), "vm")
    }

    pub fn in_world(mut world: World, disk: &str) -> Self {
        let (worker, domain) = world.with_domain("w1", "d1");
        let disk = world.add_disk("w1", worker, disk, domain);
        Self { world, worker, domain, disk }
    }

    pub fn step(&self, txn: TxnId) -> Assignment {
        self.world.assignments("w1").into_iter().find(|assignment| assignment.txn == txn).expect("an attempt")
    }

    pub fn succeed(&mut self, txn: TxnId) {
        let step = self.step(txn);
        self.world.report(self.worker, step.token, super::done(&step.order).unwrap());
    }

    pub fn commit(&mut self, spec: Spec) {
        let txn = self.world.begin(spec);
        while !self.world.phase(txn).is_final() {
            self.succeed(txn);
        }
        assert!(matches!(self.world.phase(txn), Phase::Committed(_)), "{:?}", self.world.phase(txn));
    }
}
