//! What the state records about SANLock: a domain's setting, the workers' reports on lockspaces, and the storage lease
//! of a piece of work.

use crate::tables::work::Pin;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;

/// The number of hosts in a lockspace with 512-byte sectors. Host ids start at 1.
pub const HOST_ID_MAX: u32 = 2000;

/// The number of hosts in the smallest lockspace, which has 4096-byte sectors and an alignment of 1 MiB.
pub const HOST_ID_PORTABLE_MAX: u32 = 250;

/// sanlock's own default, and the only value that oVirt tests.
pub const IO_TIMEOUT_DEFAULT_S: u32 = 10;

/// The SANLock setting of a domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sanlock {
    pub io_timeout_s: u32,
}

impl Sanlock {
    /// The time from a host's last renewal until sanlock declares it dead. The watchdog takes the last 60 s.
    #[must_use]
    pub fn host_dead_s(self) -> u64 {
        8 * u64::from(self.io_timeout_s) + 60
    }
}

/// A worker's latest report on its lockspaces.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LockspaceReports {
    /// Increases with each report of one process, so that late reports are ignored.
    pub sequence: u64,
    pub items: BTreeMap<DomainId, Membership>,
}

impl LockspaceReports {
    #[must_use]
    pub fn is_unset(&self) -> bool {
        self.sequence == 0 && self.items.is_empty()
    }
}

/// A host's state in one lockspace, as its own worker reports it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Membership {
    Joining,
    Failed(Box<Refusal>),
    Joined {
        host: Host,
        /// What this host sees of the hosts that it was asked to watch, by host id.
        watched: BTreeMap<u32, HostView>,
        /// Set from level 9 on.
        #[serde(default, skip_serializing_if = "DaemonDetails::is_unset")]
        details: DaemonDetails,
    },
}

/// What a host's daemon says about a lockspace. Only displayed; 0 is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonDetails {
    /// The size of a lease area, which is also the offset of the domain lease.
    pub alignment_bytes: u64,
    /// The timeout of a watchdog that fires too late to count.
    pub late_watchdog_s: u64,
}

impl DaemonDetails {
    #[must_use]
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }
}

/// One stay of a host in a lockspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub id: u32,
    /// Increases each time that a host joins with this id.
    pub generation: u64,
    /// Whether a watchdog resets the host if it cannot stop its lease holders.
    pub watchdog: bool,
}

/// What one host sees of another in a lockspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostView {
    pub generation: u64,
    pub state: HostState,
    /// When the host is dead unless it renews; 0 if unknown. Only displayed. A command counts it from its own entry, and
    /// a row has it on the cluster's clock.
    pub dead_at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostState {
    /// Not observed for long enough.
    Unknown,
    Live,
    /// It has missed renewals.
    Silent,
    /// It has been silent for so long that its watchdog has fired.
    Dead,
    /// It left the lockspace.
    Free,
}

impl HostView {
    /// Whether this view shows that the host's stay in the lockspace has ended.
    #[must_use]
    pub fn shows_end_of(&self, host: Host) -> bool {
        let is_gone = matches!(self.state, HostState::Dead | HostState::Free);
        self.generation > host.generation || (self.generation == host.generation && is_gone)
    }
}

/// The lockspace and the host under which an attempt takes its storage lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub domain: DomainId,
    pub host: Host,
}

impl Lease {
    /// The lease whose end proves that two writers on one host have both stopped. There is none if either had no lease.
    pub(crate) fn covering(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        let (first, second) = first.zip(second).filter(|(first, second)| first.host.id == second.host.id)?;
        let generation = first.host.generation.max(second.host.generation);
        let watchdog = first.host.watchdog && second.host.watchdog;
        Some(Self { host: Host { generation, watchdog, ..first.host }, ..first })
    }
}

impl Work {
    /// The worker that may still write in place for this work, and the lease that covers all of those writes.
    #[must_use]
    pub fn in_place_writer(&self) -> Option<(WorkerId, Option<Lease>)> {
        let in_place_attempt = if self.in_place { self.attempt.as_ref() } else { None };
        match (in_place_attempt, &self.pinned) {
            (Some(attempt), Some(pin)) => Some((attempt.worker, Lease::covering(attempt.lease, pin.lease))),
            (Some(attempt), None) => Some((attempt.worker, attempt.lease)),
            (None, pin) => pin.as_ref().map(|pin| (pin.worker, pin.lease)),
        }
    }

    /// The hosts whose earlier attempts may still have an effect.
    pub(crate) fn pins_mut(&mut self) -> impl Iterator<Item = &mut Pin> {
        self.pinned.iter_mut().chain(&mut self.late)
    }

    /// Whether the work refers to a storage lease.
    pub(crate) fn has_lease(&self) -> bool {
        self.must_take_lease
            || self.attempt.as_ref().is_some_and(|attempt| attempt.lease.is_some())
            || self.pinned.iter().chain(&self.late).any(|pin| pin.lease.is_some())
    }
}
