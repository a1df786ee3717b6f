//! The state that the simulated hosts share with the main loop: history, phase, leader, coverage and simulated devices.

use super::clients::restore::Restoration;
use super::fault::Fault;
use super::hosts::copies::HostCopies;
use super::hosts::network::NetworkCuts;
use super::hosts::roster::Roster;
use super::hypervisor::Hypervisors;
use super::invariants::applied::AppliedStates;
use super::invariants::lun_writes::LunWriters;
use super::plan::MEMBER_PORT;
use super::plan::Plan;
use super::storage::Storage;
use crate::history::Guarantee;
use crate::history::History;
use crate::workload::Endpoints;
use sdm_raft_store::LeaderId;
use sdm_state::invariants::WorkerSetCheck;
use sdm_test_member::SimulatedDisk;
use sdm_test_worker::SimulatedDataDir;
use sdm_test_worker::SimulatedSanlock;
use serde_json::json;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Members join, and the domains are created.
    Forming,
    /// Clients work under faults.
    Working,
    /// The faults have ended, and clients finish their operations.
    Healing,
    /// The drill checks that the cluster tolerates what its status reports.
    Drilling,
    /// The final checks run.
    Checking,
    /// All hosts have returned to an earlier copy.
    RolledBack,
    /// All members are lost, and a backup is restored.
    Lost,
    Over,
}

/// How often each coverage point was reached.
#[derive(Clone, Debug, Default)]
pub struct Coverage(pub BTreeMap<String, u64>);

impl Coverage {
    pub fn count(&mut self, what: &str) {
        self.add(what, 1);
    }

    pub fn add(&mut self, what: &str, times: u64) {
        if times > 0 {
            *self.0.entry(what.to_owned()).or_default() += times;
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The leader, according to the newest entry.
    pub leader: Option<(LeaderId, String)>,
    /// The state hash at each index, and the first member that had it.
    pub hashes: BTreeMap<u64, (String, String)>,
    pub worker_sets: WorkerSetCheck,
}

#[derive(Debug)]
pub struct Shared {
    pub plan: Plan,
    pub history: Arc<History>,
    pub now_ns: Arc<AtomicU64>,
    pub phase: watch::Sender<Phase>,
    /// How many hosts have finished their clients.
    pub finished: watch::Sender<usize>,
    pub cuts: NetworkCuts,
    pub disks: BTreeMap<String, SimulatedDisk>,
    /// The workers' data directories, by name.
    pub dirs: BTreeMap<String, SimulatedDataDir>,
    pub storage: Storage,
    pub sanlock: SimulatedSanlock,
    pub hypervisors: Hypervisors,
    /// A worker that the operator is to confirm down, rightly or not.
    pub to_confirm_down: watch::Sender<Option<String>>,
    /// The faults that the drill has ordered from the nemesis.
    pub drill_faults: watch::Sender<Vec<Fault>>,
    pub restoration: Restoration,
    pub host_copies: OnceLock<HostCopies>,
    pub applied: AppliedStates,
    roster: Mutex<Roster>,
    roster_changes: watch::Sender<u64>,
    seen: Mutex<Seen>,
    lun_writers: Mutex<LunWriters>,
    coverage: Mutex<Coverage>,
}

impl Shared {
    pub fn new(plan: Plan, clients: usize) -> Arc<Self> {
        let now_ns = Arc::new(AtomicU64::new(0));
        let history = Arc::new(History::of_simulation(clients, now_ns.clone()));
        let disks = plan.member_names().into_iter().map(|name| (name, SimulatedDisk::new())).collect();
        let dirs = plan.worker_names().into_iter().map(|name| (name.clone(), SimulatedDataDir::new(&name))).collect();
        let storage = Storage::new(&plan, now_ns.clone());
        let sanlock = SimulatedSanlock::new(storage.files.clone());
        for worker in plan.worker_names() {
            sanlock.add_host(&worker, plan.has_watchdog(&worker));
        }
        let roster = Mutex::new(Roster::new(&plan));
        Arc::new(Self {
            hypervisors: Hypervisors::new(&plan),
            plan,
            history,
            now_ns,
            phase: watch::Sender::new(Phase::Forming),
            finished: watch::Sender::new(0),
            cuts: NetworkCuts::default(),
            disks,
            dirs,
            storage,
            sanlock,
            to_confirm_down: watch::Sender::new(None),
            drill_faults: watch::Sender::default(),
            restoration: Restoration::default(),
            host_copies: OnceLock::new(),
            applied: AppliedStates::default(),
            roster,
            roster_changes: watch::Sender::new(0),
            seen: Mutex::default(),
            lun_writers: Mutex::default(),
            coverage: Mutex::default(),
        })
    }

    /// Who is a member, and which machines are to run one.
    pub fn roster(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the machines that wait in `member_is_to_run`.
    pub fn roster_changed(&self) {
        self.roster_changes.send_modify(|changes| *changes += 1);
    }

    pub async fn member_is_to_run(&self, name: &str) {
        let mut changes = self.roster_changes.subscribe();
        // The sender lives in `self`.
        while !self.roster().running.contains_key(name) && changes.changed().await.is_ok() {}
    }

    /// One client for each current member among these endpoints.
    pub fn current_members(&self, machines: &Endpoints) -> Vec<Endpoints> {
        let members: BTreeSet<String> =
            self.roster().members.iter().map(|name| format!("{name}:{MEMBER_PORT}")).collect();
        machines.each().into_iter().filter(|machine| members.contains(machine.address())).collect()
    }

    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lun_writers(&self) -> MutexGuard<'_, LunWriters> {
        self.lun_writers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn coverage(&self) -> MutexGuard<'_, Coverage> {
        self.coverage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.now_ns.load(Ordering::Relaxed))
    }

    pub fn leader(&self) -> Option<String> {
        self.seen().leader.as_ref().map(|(_, name)| name.clone())
    }

    pub fn enter(&self, phase: Phase) {
        self.phase.send_replace(phase);
        self.history.event("info", "nemesis", "phase", "", json!(format!("{phase:?}")));
    }

    pub async fn wait_for(&self, phase: Phase) {
        // The sender lives in `self`.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Whether clients should start new operations.
    pub fn works(&self) -> bool {
        *self.phase.borrow() == Phase::Working
    }

    pub fn violated(&self, guarantee: Guarantee, what: impl Into<String>) {
        let what = what.into();
        self.history.event("info", "checker", "violation", &format!("{guarantee:?}"), json!(what));
        self.history.violated(guarantee, what);
    }
}
