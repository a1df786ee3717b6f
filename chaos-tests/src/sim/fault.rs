//! The faults of the simulation. Each carries what is needed to undo it.

use rustix::io::Errno;
use sdm_test_member::Crash;
use std::collections::BTreeSet;
use std::time::Duration;
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Directed links that drop all messages.
    Cut(&'static str, BTreeSet<(String, String)>),
    /// Hosts whose process is killed or whose power is cut.
    Down(&'static str, Vec<String>),
    /// Links with this maximum latency.
    Slow(Vec<(String, String)>, Duration),
    /// Links whose messages are held and delivered late.
    Held(Vec<(String, String)>),
    /// A member whose syncs take this long.
    SlowDisk(String, Duration),
    /// A member whose syncs do not finish.
    StalledDisk(String),
    /// A member whose port is blocked, while the connections that it opens still work.
    BlockedPort(String, Firewall),
    /// A worker whose calls of the storage hang.
    HungStorage(String),
    /// A domain in which every worker's calls hang.
    HungDomain(&'static str),
    /// A worker for which one storage call in this many fails with this error.
    FailingStorage(String, u32, Errno),
    FullStorage,
    /// A member whose disk fails. Its process may exit.
    FailingDisk(DiskFault, String),
    /// The wall clocks of all hosts are off by this many milliseconds.
    WallClock(i64),
    /// Links that repeatedly fail and recover.
    Flapping(BTreeSet<(String, String)>),
    /// Members are restarted in turn: the one that is down, and those that remain.
    RollingRestart(Option<String>, Vec<String>),
    /// A worker that is partitioned and whose storage calls hang, like a stopped process.
    Paused(String, BTreeSet<(String, String)>),
    /// A worker whose in-place work, or work on a LUN, is stuck in one of its writes.
    Stalled(String),
    /// A worker whose sanlock daemon has died.
    DeadDaemon(String),
    /// A live worker that the operator confirms down as soon as the cluster has lost it.
    MistakenForDown(String),
    /// A worker without power that the operator confirms down as soon as the cluster has lost it.
    ConfirmedDown(String),
    /// The QEMU process of this VM on this host is killed.
    DeadQemu(String, Uuid),
    /// A host whose libvirtd is killed.
    DeadLibvirtd(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Syncs fail, and their data is lost.
    Syncs,
    Writes,
    /// Only this many bytes are free.
    Full(u64),
    /// Creating files fails, which stops snapshots but not the log.
    Files,
    /// The power fails after this many more disk calls. Unsynced data is lost or torn.
    Power(u64, Crash),
}

/// What a firewall does to the packets for a blocked port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firewall {
    Drops,
    Rejects,
}

pub const KILL_OF_ALL: &str = "kill-of-all";

pub const KILL_OF_MAJORITY: &str = "kill-of-majority";

/// The power of the shared storage and of all workers.
pub const STORAGE_POWER_CUT: &str = "storage-power-cut";

pub const POWER_CUT_OF_EVERYTHING: &str = "power-cut-of-everything";

pub const HOST_POWER_CUT: &str = "host-power-cut";

pub const WATCHDOG_RESET: &str = "watchdog-reset";

pub const WORKER_KILL: &str = "worker-kill";

impl Fault {
    /// Whether the shared storage keeps only what was synced.
    pub fn cuts_storage(&self) -> bool {
        matches!(self, Fault::Down(STORAGE_POWER_CUT | POWER_CUT_OF_EVERYTHING, _))
    }

    /// The fault's coverage point.
    pub fn name(&self) -> &'static str {
        match self {
            Fault::Cut(name, _) | Fault::Down(name, _) => name,
            Fault::Slow(..) => "slow-links",
            Fault::Held(_) => "held-messages",
            Fault::SlowDisk(..) => "slow-disk",
            Fault::StalledDisk(_) => "stalled-disk",
            Fault::BlockedPort(..) => "blocked-port",
            Fault::HungStorage(_) => "hung-storage",
            Fault::HungDomain(_) => "hung-domain",
            Fault::FailingStorage(..) => "failing-storage",
            Fault::FullStorage => "full-storage",
            Fault::FailingDisk(DiskFault::Full(_), _) => "disk-full",
            Fault::FailingDisk(DiskFault::Files, _) => "snapshots-fail",
            Fault::FailingDisk(DiskFault::Power(..), _) => "planned-power-cut",
            Fault::FailingDisk(..) => "disk-eio",
            Fault::WallClock(_) => "wall-clock-jump",
            Fault::Flapping(_) => "flapping",
            Fault::RollingRestart(..) => "rolling-restart",
            Fault::Paused(..) => "paused-worker",
            Fault::Stalled(_) => "stalled-in-place",
            Fault::DeadDaemon(_) => "dead-sanlock-daemon",
            Fault::MistakenForDown(_) => "mistaken-for-down",
            Fault::ConfirmedDown(_) => "confirmed-down",
            Fault::DeadQemu(..) => "qemu-kill",
            Fault::DeadLibvirtd(_) => "libvirtd-kill",
        }
    }
}
