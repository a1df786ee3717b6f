//! Kills QEMU, libvirtd, the worker or the leader after each step of each operation, under a busy and an idle guest.
//! The guest must then run or start again, and every acknowledged write must be in the chain that the catalog names.
//!
//! A sample runs by default. A case has a name such as `move/live.switch.pivoted/qemu/idle`, and:
//! - `SDM_VM_KILLS=all` runs every case, and `SDM_VM_KILLS=A,B` those whose names contain both A and B.
//! - `SDM_VM_KILLS_SHARD=2/4` runs the second quarter of these.
//!
//! Modules:
//! - `operations`: the operations on disks, and their cases.
//! - `sync`: the cases of a replica's sync.
//! - `migration`: the cases of `virsh migrate`.

mod migration;
mod operations;
mod sync;

use operations::OPERATIONS;
use operations::Operation;
use sdm_proto::vm::LIVE_STEPS;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Qemu;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use std::fmt;
use std::io::Write;
use std::panic::AssertUnwindSafe;
use std::time::Instant;

/// Each operation, each victim and both guests, at the steps where a wrong recovery rule loses data.
const SAMPLE: &[&str] = &[
    "snapshot/live.snapshot.taken/qemu/busy",
    "vm-snapshot/live.snapshot.taken/worker/busy",
    "growth/live.grow.resized/leader/busy",
    "pull/live.pull.finished/qemu/idle",
    "commit/live.flush.suspended/worker/idle",
    "active-commit/live.switch.marked/libvirtd/busy",
    "active-commit/live.switch.resumed/qemu/busy",
    "move/live.scan.started/worker/busy",
    "move/live.mirror.ready/qemu/busy",
    "move/live.switch.pivoted/worker/busy",
    "sync/live.leaves.pivoted/worker/busy",
    "sync/live.leaves.resumed/qemu/busy",
    "migration/target-started/target-qemu/busy",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Qemu(&'static str),
    Libvirtd(&'static str),
    Worker(&'static str),
    Leader,
}

impl Victim {
    fn all_of(host: &'static str) -> [Self; 3] {
        [Self::Qemu(host), Self::Libvirtd(host), Self::Worker(host)]
    }

    /// Kills the victim, lets the held operation continue without it, and then restarts it unless it is QEMU.
    fn kill(self, rig: &mut Rig, vm: &Vm, proceed: impl FnOnce()) {
        match self {
            Self::Qemu(host) => {
                rig.host(host).kill_qemu(vm);
                proceed();
            }
            Self::Libvirtd(host) => {
                rig.host(host).kill_libvirtd();
                proceed();
                rig.host(host).restart_libvirtd();
            }
            Self::Worker(host) => {
                rig.cluster.kill(host);
                proceed();
                rig.start_worker(host);
            }
            Self::Leader => {
                let leader = rig.cluster.leader();
                rig.cluster.kill(&leader);
                proceed();
                rig.cluster.leader_other_than(&leader);
                rig.cluster.start_node(&leader);
                rig.cluster.await_members(3);
            }
        }
    }
}

impl fmt::Display for Victim {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, process) = match *self {
            Self::Qemu(host) => (host, "qemu"),
            Self::Libvirtd(host) => (host, "libvirtd"),
            Self::Worker(host) => (host, "worker"),
            Self::Leader => (HOST_1, "leader"),
        };
        write!(to, "{}{process}", if host == HOST_1 { "" } else { "target-" })
    }
}

#[derive(Clone, Copy)]
enum Step {
    Disk(&'static Operation, &'static str),
    Sync(&'static str),
    Migration(&'static migration::Step),
}

#[derive(Clone, Copy)]
struct Case {
    step: Step,
    victim: Victim,
    is_idle: bool,
}

impl Case {
    fn all() -> Vec<Self> {
        let mut kills = Vec::new();
        let victims = || Victim::all_of(HOST_1).into_iter().chain([Victim::Leader]);
        for operation in OPERATIONS {
            for step in operation.steps() {
                kills.extend(victims().map(|victim| (Step::Disk(operation, step), victim)));
            }
        }
        for step in sync::STEPS {
            kills.extend(victims().map(|victim| (Step::Sync(step), victim)));
        }
        for step in migration::STEPS {
            kills.extend(step.victims().map(|victim| (Step::Migration(step), victim)));
        }
        kills
            .into_iter()
            .flat_map(|(step, victim)| [false, true].map(|is_idle| Self { step, victim, is_idle }))
            .collect()
    }

    fn name(&self) -> String {
        let (operation, step) = match self.step {
            Step::Disk(operation, step) => (operation.name, step),
            Step::Sync(step) => ("sync", step),
            Step::Migration(step) => ("migration", step.name),
        };
        format!("{operation}/{step}/{}/{}", self.victim, if self.is_idle { "idle" } else { "busy" })
    }

    /// The smallest cluster for the case, as its members, its hosts and their QEMU. Each further process slows it down.
    fn cluster(&self) -> (usize, usize, Qemu) {
        let members = if self.victim == Victim::Leader { 3 } else { 1 };
        match self.step {
            Step::Disk(_, step) if operations::SCAN.contains(&step) => (members, 1, Qemu::Faulty),
            Step::Disk(..) => (members, 1, Qemu::default()),
            // On a faulty QEMU, a sync takes ordinary snapshots.
            Step::Sync(_) => (members, 1, Qemu::Fixed),
            Step::Migration(_) => (members, 2, Qemu::default()),
        }
    }

    /// Returns what became of the operation, and leaves the domains empty.
    fn run(&self, rig: &mut Rig) -> String {
        let (vm, outcome) = match self.step {
            Step::Disk(operation, step) => operations::run(rig, operation, step, self),
            Step::Sync(step) => sync::run(rig, step, self),
            Step::Migration(step) => migration::run(rig, step, self),
        };
        rig.verify(&[&vm]);
        for disk in names(&list(&rig.sdm, "disk")) {
            rig.sdm.done(&["disk", "delete", &disk, "--yes"]);
        }
        rig.cluster.assert_no_panics();
        outcome
    }
}

/// Checks that the guest is not left paused. An idle guest stays idle, because a write would make QEMU flush.
fn assert_runs(rig: &Rig, host: &str, vm: &Vm, case: &Case) {
    rig.await_run_on(vm, host);
    rig.host(host).await_state(vm, "running");
    if !case.is_idle {
        vm.await_writes(3);
    }
}

/// Checks the writes of a guest that has died, and starts it again.
fn restart(rig: &Rig, vm: &Vm) {
    rig.await_run_ended(vm);
    rig.verify_writes(vm);
    rig.host(HOST_1).start_vm(vm);
}

fn selected_cases() -> Vec<Case> {
    let mut cases = Case::all();
    match std::env::var("SDM_VM_KILLS").unwrap_or_default().as_str() {
        "" => {
            cases.retain(|case| SAMPLE.contains(&case.name().as_str()));
            assert_eq!(cases.len(), SAMPLE.len(), "the sample names a case that does not exist");
        }
        "all" => {}
        parts => cases.retain(|case| parts.split(',').all(|part| case.name().contains(part))),
    }
    if let Ok(shard) = std::env::var("SDM_VM_KILLS_SHARD") {
        let numbers = shard.split_once('/').and_then(|(one, of)| one.parse::<usize>().ok().zip(of.parse().ok()));
        let (one, of) = numbers.filter(|(one, of)| (1..=*of).contains(one)).expect("SDM_VM_KILLS_SHARD is like 2/4");
        cases = cases[cases.len() * (one - 1) / of..cases.len() * one / of].to_vec();
    }
    assert!(!cases.is_empty(), "SDM_VM_KILLS selects no case");
    cases.sort_by_key(Case::cluster);
    cases
}

#[test]
fn no_kill_loses_an_acknowledged_write() {
    let cases = selected_cases();
    let (mut kept, mut failed) = (None::<((usize, usize, Qemu), Rig)>, Vec::new());
    for (number, case) in (1..).zip(&cases) {
        let (members, hosts, qemu) = case.cluster();
        let fitting = kept.take().filter(|(cluster, _)| *cluster == case.cluster()).map(|(_, rig)| rig);
        let Some(mut rig) = fitting.or_else(|| Rig::start(Layout { members, hosts, qemu, ..Layout::default() })) else {
            return;
        };
        let begun = Instant::now();
        eprintln!("==== {}", case.name());
        // A failure drops the rig, which prints its logs. The next case gets a new one.
        let outcome = match std::panic::catch_unwind(AssertUnwindSafe(move || (case.run(&mut rig), rig))) {
            Ok((outcome, rig)) => {
                kept = Some((case.cluster(), rig));
                outcome
            }
            Err(_) => {
                failed.push(case.name());
                "FAILED".to_owned()
            }
        };
        // `eprintln!` output would be shown only if the test fails.
        let seconds = begun.elapsed().as_secs();
        _ = writeln!(std::io::stderr(), "{number}/{} {}: {outcome} ({seconds} s)", cases.len(), case.name());
    }
    assert!(failed.is_empty(), "{} of {} cases failed: {failed:#?}", failed.len(), cases.len());
}

#[test]
fn the_matrix_has_every_step() {
    // The writing guest has no agent, so it is never frozen. After a stop there is no guest to check.
    const LEFT_OUT: &[&str] = &["live.snapshot.noted", "live.snapshot.frozen", "live.stop.asked"];
    let covered: Vec<&str> = OPERATIONS.iter().flat_map(Operation::steps).chain(sync::STEPS.iter().copied()).collect();
    let left_out: Vec<&str> = LIVE_STEPS.iter().copied().filter(|step| !covered.contains(step)).collect();
    assert_eq!(left_out, LEFT_OUT);
    assert!(covered.iter().all(|step| LIVE_STEPS.contains(step)), "{covered:?}");
}
