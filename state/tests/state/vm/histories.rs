//! Random histories of VMs that start, migrate, crash and change their disks, on hosts that lose their worker or their
//! power, with late copies of earlier requests. A model knows what each QEMU really has open. The state must always
//! have a side and an attachment for that, and must release everything in the end.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Log;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Weights;
use crate::live::fixture::refusal;
use crate::live::fixture::result;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::HOSTS;
use crate::vm::fixture::vm;
use crate::world;
use sdm_proto::ids::DiskId;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::runs;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use world::World;
use world::worker_id;

const VMS: u8 = 3;

#[derive(Clone, Copy, Debug)]
enum Action {
    Start,
    Migrate,
    /// A QEMU process exits, and its worker has not reported that yet.
    Crash,
    /// A host reports the end of its dead QEMUs.
    EndRuns,
    PowerOff,
    Connect,
    ConfirmDown,
    /// A host reports what sanlock sees of the others.
    Observe,
    /// A copy of one of the last requests of the hosts arrives.
    LateRequest,
    Plug,
    Unplug,
    /// A guest gives up a disk.
    Eject,
    /// A host reports the disks that libvirt does not show. It may be wrong, if libvirt has lost its record.
    ReportMissing,
    Stop,
    Work(Delivery),
}

/// What becomes of a host's orders.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Delivery {
    Reported,
    IgnoredByGuest,
    ResultLost,
}

const WEIGHTS: &[(u64, Step<Action>)] = &[
    (24, Own(Action::Start)),
    (16, Own(Action::Migrate)),
    (8, Own(Action::Crash)),
    (8, Own(Action::EndRuns)),
    (4, Own(Action::PowerOff)),
    (16, Own(Action::Connect)),
    (4, Own(Action::ConfirmDown)),
    (16, Own(Action::Observe)),
    (8, Own(Action::LateRequest)),
    (9, Own(Action::Plug)),
    (9, Own(Action::Unplug)),
    (6, Own(Action::Eject)),
    (12, Own(Action::ReportMissing)),
    (6, Own(Action::Stop)),
    (18, Own(Action::Work(Delivery::Reported))),
    (3, Own(Action::Work(Delivery::IgnoredByGuest))),
    (3, Own(Action::Work(Delivery::ResultLost))),
    (8, Step::LoseWorker),
    (16, Step::Pass(20_000)),
];

struct RunHistory {
    fixture: Fixture,
    /// The disks that each QEMU has open, by host and VM.
    qemus: BTreeMap<(&'static str, u8), BTreeSet<DiskId>>,
    powered_off: BTreeSet<&'static str>,
    /// The kinds of steps that had an effect.
    coverage: Coverage,
}

impl RunHistory {
    fn new() -> Self {
        let fixture = Fixture::with_sanlock(1);
        Self { fixture, qemus: BTreeMap::new(), powered_off: BTreeSet::new(), coverage: Coverage::default() }
    }

    fn is_live(&self, host: &str) -> bool {
        self.fixture.world.worker(host).is_live()
    }

    fn observe(&mut self, host: &str) {
        for other in HOSTS.into_iter().filter(|other| *other != host) {
            let state = if self.powered_off.contains(other) { HostState::Dead } else { HostState::Live };
            self.fixture.see(host, 0, other, state);
        }
    }

    fn repeat_request(&mut self, age: usize) {
        let commands = self.fixture.world.entries.iter().map(|entry| &entry.command);
        let late = commands.filter(|command| matches!(command, Command::Run { .. })).nth_back(age).cloned();
        if let Some(command) = late {
            self.fixture.world.apply(command);
        }
    }

    fn change(&mut self, change: VmChange) {
        self.fixture.world.begin(Spec::Vm(change));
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
        self.coverage.reach(format!("{kind:?}"));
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

    fn report_missing(&mut self, host: &'static str, hidden: Option<DiskId>) {
        for run in runs::host_runs(&self.fixture.world.state, worker_id(host)) {
            let Some(opened) = self.qemus.iter().find(|((at, n), _)| *at == host && vm(*n) == run.vm) else { continue };
            let opened = opened.1.clone();
            for (disk, attachment) in run.expected_disks {
                if opened.contains(&disk) && hidden != Some(disk) {
                    continue;
                }
                if self.fixture.request(host, RunRequest::ReportMissingDisk { attachment, unix_ms: 0 }) == Reply::Done {
                    self.coverage.reach("ReportMissing");
                }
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

    /// Runs the host's orders.
    fn work(&mut self, host: &'static str, delivery: Delivery) {
        let obeys = delivery != Delivery::IgnoredByGuest;
        for assignment in self.fixture.world.assignments(host) {
            let Order::Live(order) = &assignment.order else { continue };
            assert!(matches!(order.action, LiveAction::Plug | LiveAction::Unplug | LiveAction::Stop), "{order:?}");
            let key = (host, (0..VMS).find(|n| vm(*n) == order.vm).unwrap());
            let disk = order.disks.first().map(|used| sdm_proto::ids::DiskId::from_uuid(used.disk)).unwrap_or_default();
            let is_applied = match (order.action, self.qemus.get_mut(&key)) {
                (LiveAction::Plug, Some(opened)) => (obeys && opened.insert(disk)) || opened.contains(&disk),
                (LiveAction::Unplug, Some(opened)) => (obeys && opened.remove(&disk)) || !opened.contains(&disk),
                (_, Some(_)) => obeys && self.qemus.remove(&key).is_some(),
                (_, None) => false,
            };
            if is_applied {
                self.coverage.reach(format!("{:?}", order.action));
            }
            let ignored = || LiveOutcome::Unchanged(refusal(Reason::GuestUnresponsive));
            let report =
                result(&self.fixture.world.state, order, if is_applied { LiveOutcome::Applied } else { ignored() });
            if delivery != Delivery::ResultLost {
                self.fixture.world.report(self.fixture.world.session_of(host), assignment.token, report);
            }
        }
    }
}

impl History for RunHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachStep;

    fn world(&mut self) -> &mut World {
        &mut self.fixture.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let host = rng.one_of(&HOSTS);
        let n = rng.below(VMS.into()) as u8;
        let disk_number = rng.index(self.fixture.disks.len());
        let disk = self.fixture.disks[disk_number];
        let is_live = self.is_live(host);
        match action {
            Action::Start if is_live => self.start(host, n, &[usize::from(n), disk_number], BeginKind::Start),
            Action::Migrate if is_live => self.migrate(host, n),
            Action::Crash => _ = self.qemus.remove(&(host, n)),
            Action::EndRuns if is_live => self.end_runs(host),
            Action::PowerOff => self.power_off(host),
            Action::Connect => self.connect(host),
            Action::ConfirmDown if self.powered_off.contains(host) => self.fixture.confirm_down(host),
            Action::Observe if is_live => self.observe(host),
            Action::LateRequest => self.repeat_request(rng.index(8)),
            Action::Plug => self.change(VmChange::Plug {
                vm: vm(n),
                disk,
                read_only: false,
                device: "".into(),
                bus: "".into(),
                cdrom: false,
                persistent: false,
            }),
            Action::Unplug => self.change(VmChange::Unplug { vm: vm(n), disk, persistent: false }),
            Action::Eject => _ = self.qemus.get_mut(&(host, n)).map(BTreeSet::pop_first),
            Action::ReportMissing if is_live => self.report_missing(host, rng.chance(20).then_some(disk)),
            Action::Stop => self.change(VmChange::Stop { vm: vm(n), force: rng.chance(50) }),
            Action::Work(delivery) if is_live => self.work(host, delivery),
            // Time passes while the host cannot act.
            Action::Start
            | Action::Migrate
            | Action::EndRuns
            | Action::ConfirmDown
            | Action::Observe
            | Action::ReportMissing
            | Action::Work(_) => {
                self.pass(20_000);
            }
        }
    }

    /// The invariants of the state say that attachments exclude each other.
    fn check(&mut self) {
        for ((host, n), opened) in &self.qemus {
            assert!(self.fixture.side(host, *n).is_some(), "VM {n} runs on {host} without a side");
            for disk in opened {
                let mut own = self.fixture.world.state.attachments_of(*disk);
                assert!(own.any(|at| at.vm() == Some(vm(*n)) && at.worker == worker_id(host)), "VM {n} on {host}");
            }
        }
    }

    fn finish(&mut self) -> Coverage {
        self.qemus.clear();
        for host in HOSTS {
            self.connect(host);
            self.end_runs(host);
        }
        for host in HOSTS {
            self.work(host, Delivery::Reported);
        }
        let state = &self.fixture.world.state;
        assert_eq!((state.runs.len(), state.attachments.len(), state.open_txns()), (0, 0, 0));
        std::mem::take(&mut self.coverage)
    }
}

#[test]
fn no_qemu_ever_has_a_disk_without_its_attachment() {
    let driver = Driver { histories: histories::count(24, 100), steps: 120..160, weights: vec![Weights::of(WEIGHTS)] };
    driver.run(|_| RunHistory::new()).assert_reached(&[
        "Incoming",
        "Plug",
        "ReportMissing",
        "Start",
        "Stop",
        "Unplug",
        "WorkerFenced",
    ]);
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    Driver { histories: 4, steps: 120..160, weights: vec![Weights::of(WEIGHTS)] }.logs(|_| RunHistory::new())
}
