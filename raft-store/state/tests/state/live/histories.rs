//! Random histories of live transactions, in which QEMU, the workers and the hosts die at every stage, and calls take
//! effect after their attempt has failed. A model knows which placements have all of the guest's writes. The catalog must
//! name one of them, and one must survive garbage collection at all times.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::VM;
use crate::live::fixture::assignment_of;
use crate::live::fixture::end_run;
use crate::live::fixture::failure;
use crate::live::fixture::refusal;
use crate::live::fixture::result;
use crate::live::fixture::snapshot_vm;
use crate::models::cluster_model::Rng;
use crate::world;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::Id;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::LiveAction;
use sdm_proto::order::LiveOrder;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::BreakLock;
use sdm_state::live;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

const WORKERS: [&str; 2] = ["w1", "w2"];

struct History {
    fixture: LiveFixture,
    rng: Rng,
    /// Whether QEMU runs. The cluster learns of its death later.
    is_running: bool,
    /// For each disk whose guest has left its old chain, the only placement that has all writes.
    switched: BTreeMap<DiskId, PlacementId>,
    /// The sizes that the guest has seen.
    sizes: BTreeMap<DiskId, u64>,
    /// A call whose attempt has failed, and that QEMU has yet to execute.
    late_call: Option<LiveOrder>,
    /// Each stage that was run, with whether the run had ended.
    seen: BTreeSet<String>,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut fixture = LiveFixture::new();
        fixture.world.checks_each_entry = false;
        let (switched, sizes, seen) = Default::default();
        Self { fixture, rng: Rng(seed), is_running: true, switched, sizes, late_call: None, seen }
    }

    fn open_txns(&self) -> Vec<TxnId> {
        self.fixture.world.state.open_txns_from(0).map(|txn| txn.id).collect()
    }

    fn is_live(&self, worker: &str) -> bool {
        self.fixture.world.worker(worker).is_live()
    }

    fn host(&self) -> Option<String> {
        let state = &self.fixture.world.state;
        state.runs.get(&VM).map(|run| state.worker_label(run.worker()))
    }

    fn begin(&mut self) {
        let (state, disk) = (&self.fixture.world.state, self.rng.pick(&self.fixture.disks).unwrap());
        let (row, label) = (state.disks.get(&disk).unwrap(), format!("s{}", self.fixture.world.index));
        let size = state.volumes.get(row.volumes.last().unwrap()).unwrap().virtual_size + (1 << 20);
        let spec = match self.rng.below(6) {
            0 => snapshot_vm(&label),
            1 => Spec::CreateSnapshot { disk, name: name(&label), description: String::new() },
            2 => Spec::ResizeDisk { disk, size },
            3 => Spec::DeleteSnapshot {
                disk,
                volume: self.rng.pick(&row.volumes).unwrap(),
                in_place: self.rng.chance(30),
            },
            _ => Spec::MoveDisk {
                disk,
                to: self.fixture.domains[usize::from(state.domain_of(row).unwrap().id == self.fixture.domains[0])],
            },
        };
        self.fixture.world.begin(spec);
    }

    /// What QEMU does for the order, if it still runs.
    fn call(&mut self, order: &LiveOrder) {
        for disk in order.disks.iter().filter(|_| self.is_running) {
            match (order.action, &disk.new) {
                (LiveAction::Snapshot | LiveAction::Switch, Some(new)) => {
                    _ = self.switched.insert(Id::from_uuid(disk.disk), Id::from_uuid(new.placement))
                }
                (LiveAction::Grow, _) => _ = self.sizes.insert(Id::from_uuid(disk.disk), order.size),
                _ => {}
            }
        }
    }

    fn barrier(&mut self) {
        if let Some(order) = self.late_call.take() {
            self.call(&order);
        }
    }

    fn has_happened(&self, order: &LiveOrder) -> bool {
        let disk = &order.disks[0];
        match order.action {
            LiveAction::Grow => self.sizes.get(&Id::from_uuid(disk.disk)) == Some(&order.size),
            _ => {
                self.switched.get(&Id::from_uuid(disk.disk)).map(|id| id.uuid())
                    == disk.new.as_ref().map(|new| new.placement)
            }
        }
    }

    /// Runs an order as a worker does. With `faults`, the attempt may fail before or after its call.
    fn run(&mut self, order: &LiveOrder, faults: bool) -> Report {
        self.barrier();
        let unchanged = LiveOutcome::Unchanged(refusal(Reason::LibvirtRefused));
        if order.run_ended {
            assert!(!self.is_running, "{order:?}");
            let is_new = order.action == LiveAction::Snapshot
                || (order.action == LiveAction::Switch && self.has_happened(order));
            return result(&self.fixture.world.state, order, if is_new { LiveOutcome::Applied } else { unchanged });
        }
        if matches!(order.action, LiveAction::Relink) {
            return result(&self.fixture.world.state, order, LiveOutcome::Applied);
        }
        if !self.is_running {
            return failure(Reason::VmNotRunning);
        }
        let is_cut = faults && self.rng.chance(35);
        let calls = !(order.cancel || (faults && self.rng.chance(15)));
        if calls && is_cut && self.rng.chance(50) {
            self.late_call = Some(order.clone());
        } else if calls {
            self.call(order);
        }
        if is_cut {
            let reports = [
                failure(Reason::LibvirtUnavailable),
                failure(Reason::ProcessDied),
                Report::Refused(refusal(Reason::NoSpace)),
                Report::Stopped,
                result(&self.fixture.world.state, order, LiveOutcome::Unknown(refusal(Reason::ChainUnknown))),
            ];
            return self.rng.pick(&reports).unwrap();
        }
        let disk = &order.disks[0];
        let has_new_leaf = disk.new.as_ref().is_some_and(|new| new.leaf().volume != disk.old.leaf().volume);
        let outcome = match order.action {
            LiveAction::Mirror if calls => LiveOutcome::Ready,
            LiveAction::Commit if calls && has_new_leaf => LiveOutcome::Ready,
            LiveAction::Pull | LiveAction::Commit if calls => LiveOutcome::Applied,
            LiveAction::Snapshot | LiveAction::Switch | LiveAction::Grow if self.has_happened(order) => {
                LiveOutcome::Applied
            }
            _ => unchanged,
        };
        result(&self.fixture.world.state, order, outcome)
    }

    fn work(&mut self, txn: TxnId, faults: bool) {
        let Some((worker, at)) = assignment_of(&self.fixture.world, txn).filter(|(worker, _)| self.is_live(worker))
        else {
            return;
        };
        let report = match &at.order {
            _ if at.stop => Report::Stopped,
            Order::Live(order) => {
                self.seen.insert(format!("{:?} {}", self.fixture.txn(txn).live().unwrap().stage, order.run_ended));
                self.run(order, faults)
            }
            _ if faults && self.rng.chance(15) => failure(Reason::IoFailed),
            // A resize that reads the size finds what QEMU has left.
            Order::ResizeVolume(order) => {
                let mut order = order.clone();
                order.virtual_bytes =
                    order.virtual_bytes.max(*self.sizes.get(&Id::from_uuid(order.disk)).unwrap_or(&0));
                world::done(&Order::ResizeVolume(order)).unwrap()
            }
            order => world::done(order).unwrap(),
        };
        self.fixture.world.report(self.fixture.world.session_of(&worker), at.token, report);
    }

    /// Reports the end of a dead QEMU, or starts the VM.
    fn follow_vm(&mut self, worker: &str) {
        match self.host() {
            Some(host) if !self.is_running && self.is_live(&host) => end_run(&mut self.fixture.world, false),
            None if self.is_live(worker) => {
                self.late_call = None;
                self.is_running = matches!(self.fixture.start(worker), Reply::Run(_));
            }
            _ => {}
        }
    }

    fn step(&mut self) {
        let (worker, open) = (self.rng.pick(&WORKERS).unwrap(), self.open_txns());
        let txn = self.rng.pick(&open);
        match (self.rng.below(40), txn) {
            (0..=19, Some(txn)) => self.work(txn, true),
            (0..=20, _) if self.is_running => self.begin(),
            (21, Some(txn)) => _ = self.fixture.world.apply(Command::Abort { txn, reason: "enough".into() }),
            // After the run, a break gives up on purpose.
            (22, Some(txn)) if self.fixture.txn(txn).live().is_some_and(|live| live.run_ended.is_none()) => {
                let lock = self.fixture.txn(txn).lock.unwrap();
                self.fixture.world.apply(Command::BreakLock(BreakLock {
                    lock,
                    reason: "why".into(),
                    by: String::new(),
                }));
            }
            (23, _) => self.is_running = false,
            (24, _) if self.is_live(worker) => self.fixture.world.lose(worker),
            (25, _) if !self.is_live(worker) => {
                self.is_running &= self.host().is_some_and(|host| host != worker);
                self.fixture.confirm_down(worker);
            }
            (26..=29, _) if !self.is_live(worker) => self.fixture.connect(worker),
            (30, _) => self.barrier(),
            (31, _) => self.fixture.collect(),
            (32..=35, _) => self.fixture.world.pass(self.rng.pick(&[2_000, 60_000, 60_000, 660_000]).unwrap()),
            _ => self.follow_vm(worker),
        }
    }

    fn check(&mut self) {
        let state = &self.fixture.world.state;
        world::check_after(self.fixture.world.index, state).unwrap();
        for disk in state.disks.values() {
            let txn = live::txn_of_disk(state, disk.id);
            if let Some(used) = self.switched.get(&disk.id).copied() {
                let is_built = txn.is_some_and(|txn| txn.built.iter().any(|built| built.placement == used));
                assert!(is_built || disk.placement == used, "disk {} has lost its writes", disk.name);
                // A merge's old placement has a hard link of the file that QEMU writes.
                let is_merge = txn.is_some_and(|txn| matches!(txn.spec, Spec::DeleteSnapshot { .. }));
                let is_linked = live::linked_placements(state, disk).iter().any(|(_, linked)| *linked == used);
                assert!(is_linked || is_merge, "no link leads to the chain of disk {}", disk.name);
                if !is_built {
                    self.switched.remove(&disk.id);
                }
            }
            let size = state.volumes.get(disk.volumes.last().unwrap()).unwrap().virtual_size;
            // A resize after the run may end without reading the size, and leaves that to the next measurement.
            let is_measured_later = state.open_txns() > 0 || disk.unmeasured_since.is_some();
            assert!(is_measured_later || self.sizes.get(&disk.id).is_none_or(|seen| *seen <= size), "{}", disk.name);
        }
    }

    /// Without further faults, every transaction ends.
    fn heal(&mut self) {
        for _ in 0..40 {
            for worker in WORKERS {
                if !self.is_live(worker) {
                    self.fixture.connect(worker);
                }
            }
            self.follow_vm("w1");
            self.check();
            // Check after each report, because the next transaction may link another placement.
            for txn in self.open_txns() {
                self.work(txn, false);
                self.check();
            }
            if self.open_txns().is_empty() {
                return;
            }
            self.fixture.world.pass(60_000);
        }
        panic!("{}", self.fixture.history(self.open_txns()[0]));
    }
}

#[test]
fn the_catalog_names_a_chain_with_all_writes_whatever_dies() {
    let cases = crate::histories::count(60, 240);
    let mut seen = BTreeSet::new();
    for seed in 0..cases {
        println!("seed {seed}");
        let mut history = History::new(seed.into());
        for _ in 0..150 {
            history.step();
            history.check();
        }
        history.heal();
        seen.append(&mut history.seen);
    }
    let living =
        ["Snapshot", "Rollback", "Grow", "Mirror", "Switch", "Commit", "Relink"].map(|stage| format!("{stage} false"));
    for stage in living.into_iter().chain(["Snapshot", "Mirror", "Switch"].map(|stage| format!("{stage} true"))) {
        assert!(seen.contains(&stage), "no history has reached {stage}: {seen:?}");
    }
}
