//! Tests the discard of free extents, the settings for deleted data, and the record of a full array.

use super::san::EXTENTS;
use super::san::San;
use crate::world::block::EXTENT;
use crate::world::block::lun;
use crate::world::block::maps;
use crate::world::block::wanted;
use crate::world::identity;
use sdm_proto::block::Allocation;
use sdm_proto::block::Disposal;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::shared_storage::extents::Reuse;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;

impl San {
    fn begin_discard(&mut self) -> TxnId {
        self.change(DomainChange::Discard { domain: self.domain })
    }

    /// Answers each batch, and returns what the worker was given.
    fn finish_discard(&mut self, txn: TxnId) -> Vec<Allocation> {
        let mut batches = Vec::new();
        while let Some(attempt) = self.attempt(txn) {
            let volumes = maps(&attempt.order).iter().flat_map(|map| &map.volumes);
            let batch: Vec<_> = volumes.map(|mapped| mapped.allocation.clone()).collect();
            self.report(txn, Report::Done { volumes: Vec::new(), bytes: extents_of(&batch).len() as u64 * EXTENT });
            batches.extend(batch);
        }
        let Phase::Committed(outcome) = self.world.phase(txn) else { panic!("{:?}", self.world.phase(txn)) };
        assert_eq!(outcome.bytes, extents_of(&batches).len() as u64 * EXTENT);
        batches
    }

    fn set_disposal(&mut self, discards: Option<bool>, erases: Option<bool>) {
        self.commit(Spec::Domain(DomainChange::SetDisposal { domain: self.domain, discards, erases }));
    }

    fn retired(&self) -> Vec<Allocation> {
        let state = &self.world.state;
        let maps = state.extent_maps.values().filter(|map| map.reuse == Reuse::Retired);
        maps.flat_map(|map| block::allocations(state, map)).cloned().collect()
    }

    fn is_array_full(&self) -> bool {
        self.world.state.domains.get(&self.domain).unwrap().block.as_ref().unwrap().array_full_ms.is_some()
    }

    fn refuse_without_space(&mut self, txn: TxnId) {
        self.report(txn, Report::Refused(Refusal::new(Class::Exhausted, Reason::NoSpace, "full")));
        self.collect();
        self.world.pass(10);
    }
}

fn extents_of(allocations: &[Allocation]) -> Vec<u32> {
    allocations.iter().flat_map(Allocation::extents).collect()
}

#[test]
fn each_free_extent_is_discarded_once_and_no_other() {
    let mut san = San::new();
    let [_, deleted, _] = ["a", "b", "c"].map(|disk| san.add_disk(disk, 3));
    san.commit(Spec::DeleteDisk { disk: deleted });
    san.collect();
    let txn = san.begin_discard();
    assert_eq!(san.used(), 7, "a batch takes an eighth of the free extents");
    assert_eq!(extents_of(&san.finish_discard(txn)), [3, 4, 5, 9, 10, 11, 12, 13, 14, 15]);
    assert_eq!(san.used(), 6);
}

#[test]
fn the_batch_of_a_lost_host_is_blocked_and_then_reused_last() {
    let mut san = San::new();
    san.start(identity("w2", "p1"));
    let txn = san.at_w2(San::begin_discard);
    san.world.lose("w2");
    san.world.pass(2_000);
    assert_eq!(extents_of(&san.finish_discard(txn)), Vec::from_iter(2..16));
    san.collect();
    assert_eq!(san.refusal(san.import(EXTENTS)).reason, "NO_SPACE");

    san.confirm_down("w2");
    san.collect();
    let retired = san.retired();
    assert_eq!(extents_of(&retired), [0, 1]);
    let txn = san.begin_discard();
    let batches = san.finish_discard(txn);
    assert_eq!(extents_of(&batches), Vec::from_iter(0..16));
    assert_ne!(batches[0].id, retired[0].id, "restored records of the former owner must not count as the batch's");
    assert_eq!(extents_of(&san.retired()), [0, 1]);
}

#[test]
fn settings_change_separately_and_survive_an_extension() {
    let mut san = San::new();
    assert_eq!(block::disposal(&san.world.state, san.domain), Disposal { discards: true, erases: false });
    san.set_disposal(None, Some(true));
    san.set_disposal(Some(false), None);
    san.commit(Spec::Domain(DomainChange::Extend { domain: san.domain, devices: vec![lun("second", 2)] }));
    assert_eq!(block::disposal(&san.world.state, san.domain), Disposal { discards: false, erases: true });
    assert_eq!(san.refusal(Spec::Domain(DomainChange::Discard { domain: san.file })).reason, "STORAGE_UNSUPPORTED");
}

#[test]
fn an_erasure_avoids_old_workers_and_has_no_time_limit() {
    let mut san = San::new();
    let disk = san.add_disk("a", 4);
    san.set_disposal(None, Some(true));
    san.commit(Spec::DeleteDisk { disk });
    san.start(WorkerIdentity { version: "0.3.0".into(), ..identity("w2", "p1") });
    san.at_w2(San::assign_deletions);
    assert_eq!(san.world.assignments("w2"), []);
    san.assign_deletions();
    let deletion = san.world.assignments("w1").remove(0);
    assert!(deletion.order.domain().extents.as_ref().unwrap().disposal.erases && !deletion.order.is_short());
    for _ in 0..10 {
        san.world.pass(60_000);
    }
    assert_eq!(san.world.assignments("w1"), [deletion]);
}

#[test]
fn a_full_array_is_recorded_until_a_later_copy_succeeds() {
    let mut san = San::new();
    let too_large = san.world.begin(san.import(4));
    san.report(too_large, wanted(san.written(too_large).id, 99 * EXTENT));
    san.refuse_without_space(too_large);
    assert!(!san.is_array_full(), "the domain lacked extents");

    let disk = san.add_disk("a", 1);
    let fitting = san.world.begin(san.import(4));
    san.refuse_without_space(fitting);
    san.snapshot(disk, "small");
    assert!(san.is_array_full());
    san.commit(san.import(4));
    assert!(!san.is_array_full());
}

#[test]
fn large_deletions_run_eight_at_a_time_without_a_time_limit() {
    let mut san = San::new();
    san.domain = san.world.add_block_domain("w1", "large", 100, 16);
    for number in 0..10 {
        let disk = san.add_disk(&format!("disk{number}"), 9);
        san.commit(Spec::DeleteDisk { disk });
    }
    san.assign_deletions();
    let deletions = san.world.assignments("w1");
    assert_eq!(deletions.len(), 8);
    san.world.pass(600_000);
    assert_eq!(san.world.assignments("w1"), deletions);
    san.collect();
    assert_eq!(san.used(), 0);
}
