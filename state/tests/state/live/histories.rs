//! Random histories of live transactions, in which QEMU, the workers and the hosts die at every stage, and calls take
//! effect after their attempt has failed. A model knows which placements have all of the guest's writes. The catalog must
//! name one of them, and one must survive garbage collection at all times.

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
use crate::live::fixture::LiveFixture;
use crate::live::fixture::VM;
use crate::live::fixture::assignment_of;
use crate::live::fixture::end_run;
use crate::live::fixture::failure;
use crate::live::fixture::refusal;
use crate::live::fixture::result;
use crate::live::fixture::snapshot_vm;
use crate::world;
use crate::world::World;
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

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Runs an order of an open transaction, or else begins one.
    Work,
    Begin,
    BreakLock,
    QemuDies,
    ConfirmDown,
    Connect,
    /// QEMU executes a call whose attempt has failed.
    LateCall,
    DeleteGarbage,
    FollowVm,
}

const WEIGHTS: &[(u64, Step<Action>)] = &[
    (20, Own(Action::Work)),
    (1, Own(Action::Begin)),
    (1, Own(Action::BreakLock)),
    (1, Own(Action::QemuDies)),
    (1, Own(Action::ConfirmDown)),
    (4, Own(Action::Connect)),
    (1, Own(Action::LateCall)),
    (1, Own(Action::DeleteGarbage)),
    (4, Own(Action::FollowVm)),
    (1, Step::Abort(Target::Open)),
    (1, Step::LoseWorker),
    (1, Step::Pass(2_000)),
    (2, Step::Pass(60_000)),
    (1, Step::Pass(660_000)),
];

#[derive(Clone, Copy)]
enum Operation {
    SnapshotVm,
    SnapshotDisk,
    Resize,
    DeleteSnapshot,
    Move,
}

const OPERATIONS: &[(u64, Operation)] = &[
    (1, Operation::SnapshotVm),
    (1, Operation::SnapshotDisk),
    (1, Operation::Resize),
    (1, Operation::DeleteSnapshot),
    (2, Operation::Move),
];

struct LiveHistory {
    fixture: LiveFixture,
    /// Whether QEMU runs. The cluster learns of its death later.
    is_running: bool,
    /// For each disk whose guest has left its old chain, the only placement that has all writes.
    switched: BTreeMap<DiskId, PlacementId>,
    /// The sizes that the guest has seen.
    sizes: BTreeMap<DiskId, u64>,
    /// A call whose attempt has failed, and that QEMU has yet to execute.
    late_call: Option<LiveOrder>,
    /// Each stage that was run, and whether the run had ended.
    coverage: Coverage,
}

impl LiveHistory {
    fn new() -> Self {
        let mut fixture = LiveFixture::new();
        // The jobs of the two disks then wait for each other.
        fixture.world.apply(Command::ReportJobSlots { session: fixture.world.session_of("w1"), max_jobs: 1 });
        Self {
            fixture,
            is_running: true,
            switched: BTreeMap::new(),
            sizes: BTreeMap::new(),
            late_call: None,
            coverage: Coverage::default(),
        }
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

    fn begin(&mut self, rng: &mut Rng) {
        let (state, disk) = (&self.fixture.world.state, rng.pick(&self.fixture.disks).unwrap());
        let (row, label) = (state.disks.get(&disk).unwrap(), format!("s{}", self.fixture.world.index));
        let size = state.volumes.get(row.volumes.last().unwrap()).unwrap().virtual_size + (1 << 20);
        let spec = match rng.weighted(OPERATIONS) {
            Operation::SnapshotVm => snapshot_vm(&label),
            Operation::SnapshotDisk => Spec::CreateSnapshot { disk, name: name(&label), description: String::new() },
            Operation::Resize => Spec::ResizeDisk { disk, size },
            Operation::DeleteSnapshot => {
                Spec::DeleteSnapshot { disk, volume: rng.pick(&row.volumes).unwrap(), in_place: rng.chance(30) }
            }
            Operation::Move => Spec::MoveDisk {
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
    fn run(&mut self, order: &LiveOrder, faults: bool, rng: &mut Rng) -> Report {
        self.barrier();
        let is_job = matches!(order.action, LiveAction::Mirror | LiveAction::Commit);
        let cause = if is_job { Reason::QemuScanTooSlow } else { Reason::LibvirtRefused };
        let unchanged = LiveOutcome::Unchanged(refusal(cause));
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
        let is_cut = faults && rng.chance(35);
        let calls = !(order.cancel || (faults && rng.chance(15)));
        if calls && is_cut && rng.chance(50) {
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
            return rng.pick(&reports).unwrap();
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

    fn work(&mut self, txn: TxnId, faults: bool, rng: &mut Rng) {
        let Some((worker, at)) = assignment_of(&self.fixture.world, txn).filter(|(worker, _)| self.is_live(worker))
        else {
            return;
        };
        let report = match &at.order {
            _ if at.stop => Report::Stopped,
            Order::Live(order) => {
                let stage = self.fixture.txn(txn).live().unwrap().stage;
                let suffix = if order.run_ended { " after the run" } else { "" };
                self.coverage.reach(format!("{stage:?}{suffix}"));
                if self.fixture.txn(txn).adds_leaf() {
                    self.coverage.reach("AddLeaf");
                }
                self.run(order, faults, rng)
            }
            _ if faults && rng.chance(15) => failure(Reason::IoFailed),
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

    /// After the run, a break gives up on purpose.
    fn may_break(&self, txn: TxnId) -> bool {
        self.fixture.txn(txn).live().is_some_and(|live| live.run_ended.is_none())
    }

    fn check_with_invariants(&mut self) {
        world::check_after(self.fixture.world.index, &self.fixture.world.state).unwrap();
        self.check();
    }
}

impl History for LiveHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachStep;
    const WORKERS: &'static [&'static str] = &["w1", "w2"];

    fn world(&mut self) -> &mut World {
        &mut self.fixture.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let worker = rng.one_of(Self::WORKERS);
        let txn = rng.pick(&self.open_txns());
        match (action, txn) {
            (Action::Work, Some(txn)) => self.work(txn, true, rng),
            (Action::Work | Action::Begin, _) if self.is_running => self.begin(rng),
            (Action::BreakLock, Some(txn)) if self.may_break(txn) => {
                let lock = self.fixture.txn(txn).lock.unwrap();
                self.apply(Command::BreakLock(BreakLock { lock, reason: "why".into(), by: String::new() }));
            }
            (Action::QemuDies, _) => self.is_running = false,
            (Action::ConfirmDown, _) if !self.is_live(worker) => {
                self.is_running &= self.host().is_some_and(|host| host != worker);
                self.fixture.confirm_down(worker);
            }
            (Action::Connect, _) if !self.is_live(worker) => self.fixture.connect(worker),
            (Action::LateCall, _) => self.barrier(),
            (Action::DeleteGarbage, _) => self.fixture.collect(),
            (Action::FollowVm, _) => self.follow_vm(worker),
            // These are not possible now.
            (Action::Work | Action::Begin | Action::BreakLock | Action::ConfirmDown | Action::Connect, _) => {
                self.follow_vm(worker);
            }
        }
    }

    fn check(&mut self) {
        let state = &self.fixture.world.state;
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
    fn finish(&mut self) -> Coverage {
        for _ in 0..40 {
            for worker in Self::WORKERS {
                if !self.is_live(worker) {
                    self.fixture.connect(worker);
                }
            }
            self.follow_vm("w1");
            self.check_with_invariants();
            // Check after each report, because the next transaction may link another placement.
            for txn in self.open_txns() {
                self.work(txn, false, &mut Rng(0));
                self.check_with_invariants();
            }
            if self.open_txns().is_empty() {
                return std::mem::take(&mut self.coverage);
            }
            self.fixture.world.pass(60_000);
        }
        panic!("{}", self.fixture.history(self.open_txns()[0]));
    }
}

#[test]
fn the_catalog_names_a_chain_with_all_writes_whatever_dies() {
    let driver = Driver { histories: histories::count(60, 240), steps: 150..151, weights: vec![Weights::of(WEIGHTS)] };
    let coverage = driver.run(|_| LiveHistory::new());
    coverage.assert_reached(&["Snapshot", "Rollback", "Grow", "Mirror", "Switch", "Commit", "Relink", "AddLeaf"]);
    coverage.assert_reached(&["Snapshot after the run", "Mirror after the run", "Switch after the run"]);
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    Driver { histories: 6, steps: 150..151, weights: vec![Weights::of(WEIGHTS)] }.logs(|_| LiveHistory::new())
}
