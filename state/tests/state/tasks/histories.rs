//! Random histories of tasks beside each other and beside other requests, with lost workers, failed steps, aborts and
//! the late proposals of old leaders. Each new disk must always belong to an open task or to a VM.

use super::goals;
use super::leader;
use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::Garbage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Log;
use crate::histories::Outcome;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Target;
use crate::histories::Weights;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_state::Command;
use sdm_state::tables::txn::Spec;
use sdm_state::tasks;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug)]
enum Action {
    Begin,
    Advance,
    /// An earlier entry of the leader or of an uploading client arrives again.
    Repeat,
    Upload,
    Work,
    Connect,
    /// Another client changes any disk.
    Interfere,
}

const WEIGHTS: &[(u64, Step<Action>)] = &[
    (8, Own(Action::Begin)),
    (40, Own(Action::Advance)),
    (6, Own(Action::Repeat)),
    (8, Own(Action::Upload)),
    (40, Own(Action::Work)),
    (6, Own(Action::Connect)),
    (5, Own(Action::Interfere)),
    (2, Step::LoseWorker),
    (2, Step::Report(Outcome::Failed)),
    (2, Step::Report(Outcome::Refused)),
    (2, Step::LateReport),
    (3, Step::Abort(Target::Open)),
    (2, Step::Collect(Garbage::All)),
    (2, Step::Reload),
    (4, Step::PassUpTo(40_000)),
];

struct TaskHistory {
    fixture: Fixture,
}

impl TaskHistory {
    /// VM 1 has the first two disks, and the third is the source of replacements.
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.commit(goals::define(1, &fixture.disks[..2]));
        fixture.commit(goals::snapshot(&fixture.world.state, 1));
        Self { fixture }
    }

    fn open_tasks(&self) -> Vec<TxnId> {
        tasks::open_tasks(&self.fixture.world.state).map(|txn| txn.id).collect()
    }

    fn begin(&mut self, rng: &mut Rng) {
        let Fixture { world, domains, disks } = &mut self.fixture;
        let (state, side) = (&world.state, rng.index(2));
        let to = domains[side];
        let names = ["a", "b"].map(|letter| format!("new{}{letter}", world.index));
        let goal = match rng.below(7) {
            0 => goals::clone(state, 1, &[&names[0], &names[1]], to),
            1 => goals::import(&names[0], to, 0),
            2 => goals::replacement(state, 1, disks[2], to),
            3 => goals::move_vm(state, 1, to),
            4 => goals::delete_snapshot(state, 1),
            5 => tasks::drain_goal(state, domains[1 - side], to, None, false),
            _ => {
                world.begin(goals::snapshot(state, 1));
                return;
            }
        };
        world.begin(goals::spec(goal));
    }

    fn interfere(&mut self, rng: &mut Rng) {
        let Fixture { world, domains, .. } = &mut self.fixture;
        let Some(disk) = rng.pick(&Vec::from_iter(world.state.disks.values().map(|disk| disk.id))) else { return };
        world.begin(match rng.below(3) {
            0 => Spec::DeleteDisk { disk },
            1 => Spec::RelocateDisk { disk, to: rng.one_of(domains) },
            _ => Spec::ResizeDisk { disk, size: (world.index + 2) << 20 },
        });
    }
}

impl History for TaskHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachStep;

    fn world(&mut self) -> &mut World {
        &mut self.fixture.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let open = self.open_tasks();
        let world = &mut self.fixture.world;
        match action {
            Action::Begin => self.begin(rng),
            Action::Advance => {
                for id in open {
                    if rng.chance(70) {
                        leader::advance(world, id);
                    }
                }
            }
            Action::Repeat => {
                let is_of_task =
                    |command: &&Command| matches!(command, Command::AdvanceTask { .. } | Command::BeginUpload { .. });
                let late = world.entries.iter().map(|entry| &entry.command).filter(is_of_task).nth_back(rng.index(6));
                if let Some(command) = late.cloned() {
                    world.apply(command);
                }
            }
            Action::Upload => {
                if let Some(command) = open.into_iter().find_map(|id| leader::upload(world, id)) {
                    world.apply(command);
                }
            }
            Action::Work => leader::work(world),
            Action::Connect => self.fixture.connect(rng.one_of(&HOSTS), "boot"),
            Action::Interfere => self.interfere(rng),
        }
    }

    fn check(&mut self) {
        let state = &self.fixture.world.state;
        let name_of = |disk: &DiskId| state.disks.get(disk).expect("a VM's disk exists").name.as_str();
        assert_eq!(goals::disks_of(state, 1).iter().map(name_of).collect::<Vec<_>>(), ["disk0", "disk1"]);
        let mut owned = BTreeSet::new();
        for row in state.definitions.values() {
            assert!(row.definition.disks().all(|disk| state.disks.contains(&disk) && owned.insert(disk)));
        }
        owned.extend(tasks::open_tasks(state).flat_map(|txn| &txn.task().unwrap().disks));
        for disk in state.disks.values() {
            let is_new = disk.name.as_str().starts_with("new") || disk.name.as_str().ends_with("-restoring");
            assert!(!is_new || owned.contains(&disk.id), "disk {} is orphaned", disk.name);
        }
    }

    fn finish(&mut self) -> Coverage {
        for host in HOSTS {
            self.fixture.connect(host, "boot");
        }
        for round in 0.. {
            assert!(round < 500, "{:?}", Vec::from_iter(self.fixture.world.state.open_txns_from(0)));
            if self.fixture.world.state.open_txns() == 0 {
                break;
            }
            for action in [Action::Advance, Action::Upload, Action::Work] {
                self.act(action, &mut Rng(round));
            }
            self.pass(1_000);
        }
        self.check();
        let state = &self.fixture.world.state;
        assert!(state.locks.is_empty(), "{:?}", state.locks);
        let mut coverage = Coverage::default();
        for txn in state.txns.values().filter(|txn| txn.task().is_some_and(|task| task.done.steps > 0)) {
            coverage.reach(format!("{} {}", txn.spec.kind(), txn.phase.as_str()));
        }
        coverage
    }
}

#[test]
fn each_task_ends_whole_or_taken_back() {
    let driver = Driver { histories: histories::count(40, 300), steps: 120..200, weights: vec![Weights::of(WEIGHTS)] };
    driver.run(|_| TaskHistory::new()).assert_reached(&[
        "vm-clone committed",
        "vm-clone aborted",
        "vm-import committed",
        "vm-import aborted",
        "replica-restore committed",
        "replica-restore aborted",
        "vm-move committed",
        "vm-delete-snapshot committed",
        "domain-drain committed",
        "domain-drain aborted",
    ]);
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    Driver { histories: 6, steps: 120..200, weights: vec![Weights::of(WEIGHTS)] }.logs(|_| TaskHistory::new())
}
