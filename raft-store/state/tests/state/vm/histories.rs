//! Random histories of VMs that start, migrate, crash and change their disks, on hosts that lose their worker or their
//! power, with late copies of earlier requests. A model knows what each QEMU really has open. The state must always
//! have a side and an attachment for that, and must release everything in the end.

use crate::live::fixture::refusal;
use crate::live::fixture::result;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::HOSTS;
use crate::vm::fixture::vm;
use crate::world;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use sdm_proto::ids::DiskId;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::tables::events::Kind;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use world::worker_id;

const VMS: u8 = 3;

struct History {
    fixture: Fixture,
    /// The disks that each QEMU has open, by host and VM.
    qemus: BTreeMap<(&'static str, u8), BTreeSet<DiskId>>,
    powered_off: BTreeSet<&'static str>,
    /// How often each kind of step had an effect.
    effects: BTreeMap<String, usize>,
}

impl History {
    fn is_live(&self, host: &str) -> bool {
        self.fixture.world.worker(host).is_live()
    }

    fn count(&mut self, effect: impl std::fmt::Debug) {
        *self.effects.entry(format!("{effect:?}")).or_default() += 1;
    }

    fn take(&mut self, (action, host, n, pick): (u8, usize, u8, usize)) {
        let (host, disk) = (HOSTS[host], self.fixture.disks[pick % 3]);
        let is_live = self.is_live(host);
        match action {
            0..=2 if is_live => self.start(host, n, &[usize::from(n), pick % 3], BeginKind::Start),
            3..=4 if is_live => self.migrate(host, n),
            5 => _ = self.qemus.remove(&(host, n)),
            6 if is_live => self.end_runs(host),
            7 if is_live => self.fixture.world.lose(host),
            8 if pick < 4 => self.power_off(host),
            9..=10 => self.connect(host),
            11 if self.powered_off.contains(host) && pick < 4 => self.fixture.confirm_down(host),
            12..=13 if is_live => {
                for other in HOSTS.into_iter().filter(|other| *other != host) {
                    let state = if self.powered_off.contains(other) { HostState::Dead } else { HostState::Live };
                    self.fixture.see(host, 0, other, state);
                }
            }
            14 => {
                let commands = self.fixture.world.entries.iter().map(|entry| &entry.command);
                let late = commands.filter(|command| matches!(command, Command::Run { .. })).nth_back(pick).cloned();
                if let Some(command) = late {
                    _ = self.fixture.world.apply(command);
                }
            }
            15..=17 => {
                let change = match pick / 3 {
                    0 => VmChange::Plug {
                        vm: vm(n),
                        disk,
                        read_only: false,
                        device: "".into(),
                        bus: "".into(),
                        cdrom: false,
                        persistent: false,
                    },
                    1 => VmChange::Unplug { vm: vm(n), disk, persistent: false },
                    _ => VmChange::Stop { vm: vm(n), force: pick == 6 },
                };
                self.fixture.world.begin(Spec::Vm(change));
            }
            18..=20 if is_live => self.work(host, pick),
            _ => self.fixture.world.pass(20_000),
        }
    }

    /// libvirt runs the hook only for a VM that does not run on its host.
    fn start(&mut self, host: &'static str, n: u8, disks: &[usize], kind: BeginKind) {
        if self.qemus.contains_key(&(host, n)) {
            return;
        }
        let disks: BTreeSet<usize> = disks.iter().copied().collect();
        let begin = self.fixture.definition(n, &Vec::from_iter(disks), kind);
        let opened = begin.disks.iter().map(|used| used.disk).collect();
        let Reply::Run(token) = self.fixture.begin(host, begin) else { return };
        let copies = self.qemus.keys().filter(|(_, other)| *other == n).count();
        assert_eq!(copies, usize::from(kind == BeginKind::Incoming), "VM {n} runs twice");
        self.qemus.insert((host, n), opened);
        self.fixture.request(host, RunRequest::ConfirmLeases(token));
        self.count(kind);
    }

    fn migrate(&mut self, host: &'static str, n: u8) {
        let Some((_, opened)) = self.qemus.iter().find(|((_, other), _)| *other == n) else { return };
        let disks: Vec<usize> = (0..3).filter(|at| opened.contains(&self.fixture.disks[*at])).collect();
        self.start(host, n, &disks, BeginKind::Incoming);
    }

    fn end_runs(&mut self, host: &'static str) {
        for n in 0..VMS {
            if self.fixture.side(host, n).is_some() && !self.qemus.contains_key(&(host, n)) {
                self.fixture.end(host, n, false);
            }
        }
    }

    fn power_off(&mut self, host: &'static str) {
        if self.is_live(host) {
            self.fixture.world.lose(host);
        }
        self.qemus.retain(|(at, _), _| *at != host);
        self.powered_off.insert(host);
    }

    fn connect(&mut self, host: &'static str) {
        let reboot = if self.powered_off.remove(host) { "+" } else { "" };
        self.fixture.connect(host, &format!("{}{reboot}", self.fixture.world.worker(host).identity.boot_id));
    }

    /// Runs the host's orders. The guest sometimes ignores one, and a result is sometimes lost.
    fn work(&mut self, host: &'static str, pick: usize) {
        for assignment in self.fixture.world.assignments(host) {
            let Order::Live(order) = &assignment.order else { continue };
            let key = (host, (0..VMS).find(|n| vm(*n) == order.vm).unwrap());
            let disk = order.disks.first().map(|used| sdm_proto::ids::DiskId::from_uuid(used.disk)).unwrap_or_default();
            let is_applied = match (order.action, self.qemus.get_mut(&key)) {
                (LiveAction::Plug, Some(opened)) => (pick > 0 && opened.insert(disk)) || opened.contains(&disk),
                (LiveAction::Unplug, Some(opened)) => (pick > 0 && opened.remove(&disk)) || !opened.contains(&disk),
                (_, Some(_)) => pick > 0 && self.qemus.remove(&key).is_some(),
                (_, None) => false,
            };
            if is_applied {
                self.count(order.action);
            }
            let ignored = || LiveOutcome::Unchanged(refusal(Reason::GuestUnresponsive));
            let report =
                result(&self.fixture.world.state, order, if is_applied { LiveOutcome::Applied } else { ignored() });
            if pick != 1 {
                self.fixture.world.report(self.fixture.world.session_of(host), assignment.token, report);
            }
        }
    }

    /// The invariants of the state say that attachments exclude each other.
    fn check(&self) {
        for ((host, n), opened) in &self.qemus {
            assert!(self.fixture.side(host, *n).is_some(), "VM {n} runs on {host} without a side");
            for disk in opened {
                let mut own = self.fixture.world.state.attachments_of(*disk);
                assert!(own.any(|at| at.vm() == Some(vm(*n)) && at.worker == worker_id(host)), "VM {n} on {host}");
            }
        }
    }

    fn heal(&mut self) {
        self.qemus.clear();
        for host in HOSTS {
            self.connect(host);
            self.end_runs(host);
        }
        for host in HOSTS {
            self.work(host, 2);
        }
        let state = &self.fixture.world.state;
        assert_eq!((state.runs.len(), state.attachments.len(), state.open_txns()), (0, 0, 0));
        let fences = state.events.values().filter(|event| event.kind == Kind::WorkerFenced).count();
        for _ in 0..fences {
            self.count(Kind::WorkerFenced);
        }
    }
}

#[test]
fn no_qemu_ever_has_a_disk_without_its_attachment() {
    let cases = crate::histories::count(24, 100);
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let steps = prop::collection::vec((0u8..22, 0..HOSTS.len(), 0..VMS, 0usize..8), 120..160);
    let mut effects = BTreeMap::new();
    for _ in 0..cases {
        let mut fixture = Fixture::with_sanlock(1);
        fixture.world.checks_each_entry = false;
        let mut history = History { fixture, qemus: BTreeMap::new(), powered_off: BTreeSet::new(), effects };
        for step in steps.new_tree(&mut runner).expect("steps").current() {
            history.take(step);
            history.check();
            world::check_after(history.fixture.world.index, &history.fixture.world.state).unwrap();
        }
        history.heal();
        effects = history.effects;
    }
    assert!(effects.keys().eq(["Incoming", "Plug", "Start", "Stop", "Unplug", "WorkerFenced"]), "{effects:?}");
}
