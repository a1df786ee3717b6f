//! Several replicas of a running VM's disk: they share one anchor, and each copies every write since its own last point.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::MEASURED_BYTES;
use crate::live::fixture::refusal;
use crate::replicas::anchors::report_switch;
use crate::replicas::syncs::commit;
use crate::world::name;
use proptest::prelude::*;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Changes;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::report::LeafDifference;
use sdm_state::Command;
use sdm_state::replicas::is_read_by_sync;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::SwitchedLeaves;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

const REPLICAS: [&str; 3] = ["near", "far", "third"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// The guest runs between the pivot and the snapshot.
    Gap,
    FailedCommit,
    FailedCopy,
    LostWrites,
}

/// A VM whose guest writes once before each step. The writes have numbers.
struct Site {
    fixture: LiveFixture,
    disk: DiskId,
    writes: u32,
    /// The writes that each volume has, also after it has left the chain.
    contents: BTreeMap<Uuid, BTreeSet<u32>>,
    /// The last write that each replica's newest point has.
    copied: BTreeMap<&'static str, u32>,
    /// The commits between two snapshots, which scan the whole disk.
    slow_commits: u32,
}

impl Site {
    fn new() -> Self {
        Self::with_size(1 << 30)
    }

    fn with_size(size: u64) -> Self {
        let mut fixture = LiveFixture::stopped();
        let disk = fixture.disks[1];
        commit(&mut fixture.world, Spec::ResizeDisk { disk, size });
        fixture.start("w1");
        let mut site =
            Self { fixture, disk, writes: 0, contents: BTreeMap::new(), copied: BTreeMap::new(), slow_commits: 0 };
        for replica in REPLICAS {
            let policy = PolicyChange { keep: Some("1".parse().unwrap()), ..Default::default() };
            let domain = site.fixture.domains[1];
            site.request(replica, ReplicaChange::Create { vm: None, disks: vec![disk], domain, policy, local_s: 0 });
        }
        site
    }

    fn request(&mut self, replica: &str, change: ReplicaChange) {
        commit(&mut self.fixture.world, Spec::Replica { name: name(replica), change });
    }

    fn replica(&self, replica: &str) -> &Replica {
        self.fixture.world.state.replicas.get(&name(replica)).unwrap()
    }

    fn chain(&self) -> Vec<VolumeId> {
        self.fixture.world.state.disks.get(&self.disk).unwrap().volumes.clone()
    }

    fn kept_leaves(&self) -> usize {
        let state = &self.fixture.world.state;
        state.garbage.values().filter(|row| is_read_by_sync(state, row)).count()
    }

    fn write(&mut self) {
        self.writes += 1;
        self.contents.entry(self.chain().last().unwrap().uuid()).or_default().insert(self.writes);
    }

    fn next_step(&mut self, replica: &str) -> Option<TxnId> {
        loop {
            match self.fixture.world.state.replicas.get(&name(replica))?.task.as_ref()?.step {
                Some(step) => return Some(step),
                None => {
                    _ = self.fixture.world.apply(Command::AdvanceReplica {
                        name: name(replica),
                        unix_ms: 0,
                        refusal: None,
                    })
                }
            }
        }
    }

    /// Answers the transaction's current order.
    fn answer(&mut self, txn: TxnId, fault: Fault) -> Option<Changes> {
        let assignment = self.fixture.assignment(txn);
        let Order::Live(order) = &assignment.order else {
            let changes =
                if let Order::BuildChain(order) = &assignment.order { order.changes().cloned() } else { None };
            let failure = Report::Refused(refusal(Reason::StorageAccessDenied));
            let fails = changes.is_some() && fault == Fault::FailedCopy;
            let report = if fails { failure } else { self.fixture.world.answer(&assignment).unwrap() };
            self.fixture.report(txn, report);
            return if fails { None } else { changes };
        };
        let layers: Vec<Uuid> = order.disks[0].old.layers.iter().map(|layer| layer.volume).collect();
        let merged = layers.iter().position(|id| Some(*id) == order.volume);
        match order.action {
            LiveAction::CommitLeaves if fault == Fault::FailedCommit => {
                self.fixture.answer(txn, LiveOutcome::Unchanged(refusal(Reason::BlockJobFailed)));
            }
            LiveAction::CommitLeaves => self.fixture.answer(txn, LiveOutcome::Ready),
            LiveAction::SwitchLeaves => {
                let anchor = layers[layers.len() - 2];
                self.merge(layers[layers.len() - 1], anchor);
                if fault == Fault::Gap {
                    self.writes += 1;
                    self.contents.entry(anchor).or_default().insert(self.writes);
                }
                let lost = (fault == Fault::LostWrites).then_some(LeafDifference { disk: self.disk, bytes: Some(512) });
                let differences = lost.into_iter().collect();
                let switched = SwitchedLeaves { disks: vec![self.disk], has_no_gap: fault != Fault::Gap, differences };
                report_switch(&mut self.fixture, txn, switched);
            }
            LiveAction::Commit | LiveAction::Pull => {
                let (lower, upper) = (layers[merged.unwrap()], layers[merged.unwrap() + 1]);
                let is_commit = order.action == LiveAction::Commit;
                let is_active = is_commit && layers.last() == Some(&upper);
                self.slow_commits += u32::from(!is_active);
                if is_commit {
                    self.merge(upper, lower)
                } else {
                    self.merge(lower, upper)
                }
                self.fixture.answer(txn, if is_active { LiveOutcome::Ready } else { LiveOutcome::Applied });
            }
            _ => self.fixture.answer(txn, LiveOutcome::Applied),
        }
        None
    }

    fn merge(&mut self, from: Uuid, into: Uuid) {
        let writes = self.contents.get(&from).cloned().unwrap_or_default();
        self.contents.entry(into).or_default().extend(writes);
    }

    fn run(&mut self, spec: Spec) {
        let txn = self.fixture.world.begin(spec);
        while !self.fixture.world.phase(txn).is_final() {
            self.answer(txn, Fault::None);
        }
    }

    /// Returns the method of the new point. The collector runs between the steps.
    fn sync(&mut self, replica: &'static str, fault: Fault) -> Option<Method> {
        self.write();
        let local_s = self.fixture.world.index * 60;
        self.request(replica, ReplicaChange::Sync { compare: false, is_scheduled: false, local_s, lock_wait_ms: None });
        let mut method = None;
        while let Some(txn) = self.next_step(replica) {
            let spec = self.fixture.txn(txn).spec.clone();
            if let Spec::AddPoint { .. } | Spec::RenewAnchors { .. } = spec {
                self.fixture.collect();
            }
            if let (Some(changes), Spec::AddPoint { point, .. }) = (self.answer(txn, fault), spec) {
                self.check(replica, &changes);
                method = Some(point.method);
            }
        }
        self.fixture.collect();
        method
    }

    /// Checks that the layers which the worker takes for the changes have all writes since the replica's last point.
    fn check(&mut self, replica: &'static str, changes: &Changes) {
        let mut layers: Vec<Uuid> = Vec::new();
        let mut base_layers = changes.base_layers;
        if let Some(earlier) = &changes.earlier {
            assert!(changes.compares && base_layers == 0, "a worker that ignores the old leaves must compare");
            base_layers = earlier.base_layers;
            layers.extend(earlier.leaves.iter().map(|(_, leaf)| leaf.volume));
        }
        layers.extend(changes.source.volumes[base_layers..].iter().map(|known| known.volume));
        let read: BTreeSet<u32> = layers.iter().filter_map(|id| self.contents.get(id)).flatten().copied().collect();
        let first = self.copied.insert(replica, self.writes).unwrap_or(0) + 1;
        let missed: Vec<u32> = (first..=self.writes).filter(|write| !read.contains(write)).collect();
        assert!(missed.is_empty(), "replica {replica} misses the writes {missed:?}");
    }
}

#[test]
fn replicas_that_alternate_need_no_commit_between_snapshots() {
    let mut site = Site::new();
    for replica in ["near", "far"] {
        assert_eq!(site.sync(replica, Fault::None), Some(Method::Full));
    }
    for replica in ["near", "far", "near", "near", "near", "far", "far", "near"] {
        assert_eq!(site.sync(replica, Fault::None), Some(Method::Increment));
        assert_eq!((site.chain().len(), site.slow_commits), (2, 0));
    }
    assert_eq!(site.kept_leaves(), 1);

    // The anchor stays for the other replica, and goes with the last one.
    for (replica, volumes) in [("near", 2), ("far", 1)] {
        site.request(replica, ReplicaChange::Delete);
        while let Some(txn) = site.next_step(replica) {
            site.answer(txn, Fault::None);
        }
        assert_eq!((site.chain().len(), site.kept_leaves()), (volumes, volumes - 1));
    }
}

#[test]
fn a_sync_after_a_resize_commits_the_larger_leaf() {
    let mut site = Site::new();
    site.sync("near", Fault::None);
    site.sync("far", Fault::None);
    site.run(Spec::ResizeDisk { disk: site.disk, size: 1 << 40 });
    for replica in ["near", "far"] {
        assert_eq!((site.sync(replica, Fault::None), site.slow_commits), (Some(Method::Increment), 0));
    }
    let sizes: Vec<u64> = site.fixture.world.state.chain(site.disk).map(|row| row.virtual_size).collect();
    assert_eq!(sizes, [1 << 40; 2]);
}

#[test]
fn a_replica_that_is_never_synced_keeps_a_limited_number_of_leaves() {
    let mut site = Site::with_size(5 * MEASURED_BYTES.next_multiple_of(4096));
    site.sync("far", Fault::None);
    for _ in 0..6 {
        site.sync("near", Fault::None);
    }
    assert_eq!((site.kept_leaves(), site.chain().len(), site.slow_commits), (3, 3, 0));
    assert_eq!(site.sync("far", Fault::None), Some(Method::Increment));
    assert_eq!((site.kept_leaves(), site.chain().len(), site.slow_commits), (1, 2, 1));
    // The parent of its kept leaf has left the chain.
    assert_eq!(site.sync("near", Fault::None), Some(Method::Increment));
}

#[test]
fn a_kept_leaf_does_not_hold_the_space_of_a_deleted_snapshot() {
    let mut site = Site::new();
    for snapshot in ["monday", "tuesday"] {
        site.run(Spec::CreateSnapshot { disk: site.disk, name: name(snapshot), description: String::new() });
    }
    for replica in ["far", "near", "near"] {
        site.sync(replica, Fault::None);
    }
    assert_ne!(site.kept_leaves(), 0);
    site.run(Spec::DeleteSnapshot { disk: site.disk, volume: site.chain()[0], in_place: false });
    site.fixture.collect();
    assert!(site.fixture.world.state.garbage_in(site.fixture.domains[0]).next().is_none());
    assert!(matches!(site.sync("far", Fault::None), Some(Method::Comparison(_))));
}

#[test]
fn a_failed_commit_or_copy_of_one_replica_costs_the_other_no_comparison() {
    for fault in [Fault::FailedCommit, Fault::FailedCopy] {
        let mut site = Site::new();
        for (replica, fault) in [("far", Fault::None), ("near", Fault::None), ("near", fault)] {
            site.sync(replica, fault);
        }
        assert_eq!(site.sync("far", Fault::None), Some(Method::Increment), "{fault:?}");
    }
}

#[test]
fn a_leaf_whose_writes_the_source_has_lost_is_no_increment_of_another_replica() {
    let mut site = Site::new();
    site.sync("far", Fault::None);
    site.sync("near", Fault::LostWrites);
    assert_eq!(site.replica("near").sync_error.as_ref().unwrap().reason, Reason::WritesLost);
    assert!(matches!(site.sync("far", Fault::None), Some(Method::Comparison(_))));
}

#[test]
fn no_sync_commits_into_a_snapshot_of_a_user() {
    let mut site = Site::new();
    site.sync("near", Fault::None);
    site.run(Spec::CreateSnapshot { disk: site.disk, name: name("own"), description: String::new() });
    for replica in ["far", "near"] {
        site.sync(replica, Fault::None);
    }
    let state = &site.fixture.world.state;
    assert!(state.snapshot_named(state.disks.get(&site.disk).unwrap(), &name("own")).is_some());
}

#[test]
fn a_deleted_anchor_releases_the_kept_leaves() {
    let mut site = Site::new();
    for replica in ["far", "near", "near"] {
        site.sync(replica, Fault::None);
    }
    assert_eq!(site.kept_leaves(), 2);
    let volume = site.fixture.world.state.chain(site.disk).next().unwrap().snapshot_id().unwrap();
    site.run(Spec::DeleteSnapshot { disk: site.disk, volume, in_place: false });
    assert_eq!((site.chain().len(), site.kept_leaves()), (1, 0));
    assert!(matches!(site.sync("far", Fault::None), Some(Method::Comparison(_))));
}

proptest! {
    #![proptest_config(crate::histories::config(crate::histories::count(16, 500)))]

    #[test]
    fn no_increment_misses_a_write(steps in prop::collection::vec((0..3_usize, 0..12_u8), 5..20)) {
        let mut site = Site::new();
        for (number, (replica, choice)) in steps.into_iter().enumerate() {
            let disk = site.disk;
            let snapshots: Vec<VolumeId> = site.fixture.world.state.chain(disk).filter_map(|row| row.snapshot_id()).collect();
            site.write();
            match choice {
                0 => site.run(Spec::CreateSnapshot { disk, name: name(&format!("own-{number}")), description: String::new() }),
                1 if !snapshots.is_empty() => {
                    site.run(Spec::DeleteSnapshot { disk, volume: snapshots[number % snapshots.len()], in_place: false });
                }
                2 => _ = site.sync(REPLICAS[replica], Fault::Gap),
                3 => _ = site.sync(REPLICAS[replica], Fault::FailedCommit),
                4 => _ = site.sync(REPLICAS[replica], Fault::FailedCopy),
                _ => prop_assert!(site.sync(REPLICAS[replica], Fault::None).is_some()),
            }
        }
        // Two rounds without faults leave one anchor, whatever came before.
        for replica in [REPLICAS, REPLICAS].concat() {
            site.sync(replica, Fault::None);
        }
        let state = &site.fixture.world.state;
        let is_own = |name: &str| name.starts_with("own-");
        let anchors = state.chain(site.disk).filter_map(|row| row.snapshot.as_ref()).filter(|own| !is_own(own.name.as_str()));
        prop_assert_eq!(anchors.count(), 1);
    }
}
