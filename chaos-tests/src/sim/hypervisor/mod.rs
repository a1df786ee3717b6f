//! libvirt and QEMU on each worker's host, with guests that write to real images on the simulated storage.
//!
//! The model has the behavior that makes live operations unsafe:
//!
//! - A new qcow2 cluster is lost if QEMU is killed before a flush.
//! - A guest's flush does not reach the target of a ready mirror.
//! - A pull or a commit rewrites the backing name before it flushes the data.
//! - A suspend flushes only a guest that was running.
//! - On every second host, a mirror or an active commit misses the guest's writes during its scan. Half of those scans
//!   outlast the guest's pause.
//! - A call can take effect seconds after its caller has died or timed out. Only a query of the block job or the
//!   capacity waits for that call.
//! - A block job disappears after success and failure alike, and continues while libvirtd is dead.
//! - A resize also shrinks.
//! - QEMU opens files through the host's stable paths, and opens a file again when it becomes writable.
//! - QEMU holds no lease while the guest is paused.
//! - On a LUN, QEMU reads zeros beyond a device's end, and reports write thresholds.
//!
//! QEMU's own locks never refuse a start, so that they cannot hide a mistake of the hook. The modules are:
//!
//! - `libvirtd`: the worker's interface, whose calls outlive their callers
//! - `lifecycle`: starts, migrations and exits, with the calls of the hook; kills and reboots
//! - `qemu`, `guest`: a QEMU process and its guest
//! - `drive`, `node`, `device`: a disk with its block job, one open volume, and its block device

mod device;
mod drive;
mod guest;
mod libvirtd;
mod lifecycle;
mod node;
mod qemu;

pub use guest::Guest;
pub use libvirtd::Libvirtd;
pub use lifecycle::Process;

use self::qemu::Qemu;
use super::invariants::guest_writes::GuestWrites;
use super::plan::Plan;
use super::shared::Shared;
use crate::history::Guarantee;
use sdm_host_io::hypervisor::DiskEvent;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::mapper::Table;
use sdm_test_worker::SimulatedRunDir;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use uuid::Uuid;

/// The resolution of guests and block jobs.
const TICK: Duration = Duration::from_millis(12);

/// An event in QEMU at which the nemesis can aim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The hook has allowed a start or an incoming migration.
    Prepared,
    /// A call has arrived that takes effect much later.
    SlowCall,
    Frozen,
    Snapshot,
    Resized,
    Plugged,
    JobStarted,
    Pulled,
    Committed,
    Ready,
    Suspended,
    Pivoted,
    /// A migrating guest begins to fill a thin volume that its target has mapped already.
    Burst,
    /// A migrating guest runs on its target.
    HandedOver,
}

impl Step {
    /// The coverage point of a fault at this step.
    pub fn struck(self) -> &'static str {
        match self {
            Step::Prepared => "struck-at-a-start",
            Step::SlowCall => "struck-in-a-call",
            Step::Frozen => "struck-while-frozen",
            Step::Snapshot => "struck-at-a-live-snapshot",
            Step::Resized => "struck-at-a-growth",
            Step::Plugged => "struck-at-a-plug",
            Step::JobStarted => "struck-in-a-block-job",
            Step::Pulled => "struck-after-a-pull",
            Step::Committed => "struck-after-a-commit",
            Step::Ready => "struck-at-a-ready-mirror",
            Step::Suspended => "struck-while-suspended",
            Step::Pivoted => "struck-at-a-pivot",
            Step::Burst => "struck-at-a-burst",
            Step::HandedOver => "struck-at-a-handover",
        }
    }
}

#[derive(Default)]
struct Host {
    is_libvirtd_down: bool,
    /// How often libvirtd has died. A call belongs to one of its lives.
    deaths: u64,
    qemus: BTreeMap<Uuid, Qemu>,
    /// VMs that have ended, and whose `release` hook has not begun.
    ended: Vec<Vm>,
    /// The VM of each running hook. libvirt answers nothing about such a VM.
    in_hook: Vec<Uuid>,
    /// libvirtd has restarted, and has not called `reconnect` yet.
    must_reconnect: bool,
    /// The VMs that ran here when the power failed, until it returns.
    powerless: Vec<Uuid>,
    /// The latest step since the nemesis last looked, and its VM.
    step: Option<(Step, Uuid)>,
    watcher: Option<mpsc::Sender<DiskEvent>>,
}

/// The hypervisors of all hosts. They outlive the workers.
pub struct Hypervisors {
    hosts: BTreeMap<String, (Mutex<Host>, SimulatedRunDir)>,
    /// Every second host has a QEMU whose mirror misses writes.
    faulty_hosts: BTreeSet<String>,
    writes: Mutex<GuestWrites>,
    /// The table through which each device was last written, on any host.
    written_tables: Mutex<BTreeMap<String, Table>>,
    /// The VMs that a client has asked sdm to stop.
    stopping: Mutex<BTreeSet<Uuid>>,
    /// A runtime that is never crashed, for calls that outlive their callers.
    runtime: OnceLock<Handle>,
}

impl std::fmt::Debug for Hypervisors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hypervisors").finish_non_exhaustive()
    }
}

impl Hypervisors {
    pub fn new(plan: &Plan) -> Self {
        let hosts = plan.worker_names().into_iter().map(|name| (name, Default::default())).collect();
        Self {
            hosts,
            faulty_hosts: plan.worker_names().into_iter().skip(plan.seed as usize % 2).step_by(2).collect(),
            writes: Mutex::default(),
            written_tables: Mutex::default(),
            stopping: Mutex::default(),
            runtime: OnceLock::new(),
        }
    }

    pub fn writes(&self) -> MutexGuard<'_, GuestWrites> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn written_tables(&self) -> MutexGuard<'_, BTreeMap<String, Table>> {
        self.written_tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn stopping(&self) -> MutexGuard<'_, BTreeSet<Uuid>> {
        self.stopping.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs the guests, block jobs and hooks of all hosts, and checks that no disk has two writers.
pub async fn run(shared: Arc<Shared>) {
    shared.hypervisors.runtime.get_or_init(Handle::current);
    let (hosts, mut reported) = (Libvirtd::all(&shared), BTreeSet::new());
    loop {
        tokio::time::sleep(TICK).await;
        let mut writers = BTreeMap::new();
        for host in &hosts {
            host.tick();
            for disk in host.written_disks() {
                if let Some(other) = writers.insert(disk, &host.name)
                    && reported.insert(disk)
                {
                    let what = format!("QEMU processes on {other} and {} both write disk {disk}", host.name);
                    shared.violated(Guarantee::Fenced, what);
                }
            }
        }
    }
}
