//! Worker rows: identity, reachable domains and reported free space.

use crate::tables::shared_storage::leases::LockspaceReports;
use crate::tables::shared_storage::reservations::HostKey;
use sdm_proto::block::LunExtents;
use sdm_proto::block::LunFault;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;
use sdm_proto::names::Name;
use sdm_proto::ownership::Ownership;
use sdm_proto::storage::Mount;
use sdm_proto::text::Text;
use sdm_proto::values::Rate;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The identity that a worker reports when it registers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerIdentity {
    /// Random, and kept in the worker's locked data directory.
    pub id: WorkerId,
    /// A label; unique among live workers.
    pub name: Name,
    /// Where members, commands and workers reach it.
    pub address: String,
    /// Paths under which it owns the storage work; empty means all.
    pub reach: Vec<String>,
    pub machine_id: String,
    /// Changes with every reboot.
    pub boot_id: String,
    /// Chosen randomly at every start.
    pub process_nonce: String,
    /// The release of its program.
    pub version: String,
    /// The highest feature level whose work it can do; read it through [`Worker::supports`]. It is 0 if the worker is
    /// older than 0.5, or registered below level 11.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub feature_level: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Worker {
    /// From the last registration.
    pub identity: WorkerIdentity,
    /// Its session while it is live.
    pub session: Option<u64>,
    /// Since when it is live or lost, on the cluster's clock.
    pub since_ms: u64,
    /// The latest probe result for each domain.
    pub domains: BTreeMap<DomainId, DomainProbe>,
    /// Set while it gets no new work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining: Option<Draining>,
    /// The current or last session, which an operator quotes to confirm the host down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_session: Option<u64>,
    /// An operator's confirmation that the host is down. Work begun in that session or earlier has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_down: Option<ConfirmedDown>,
    /// The limit for the sum of its jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<Rate>,
    /// Set if its process is of a release that cannot pause or limit jobs. Read it through [`Worker::supports`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_limits: bool,
    /// Set if its process keeps stable paths and drives libvirt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_vms: bool,
    /// The number of its job slots; 0 if it has reported none. From level 10 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub max_jobs: u32,
    /// Its host id in every sanlock lockspace; 0 until the cluster has one.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub host_id: u32,
    /// Empty while it is lost.
    #[serde(default, skip_serializing_if = "LockspaceReports::is_unset")]
    pub lockspaces: LockspaceReports,
    /// Its keys for the domains that are fenced by SCSI reservations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<DomainId, HostKey>,
    /// The domains that it has reached, also in an earlier session, and does not reach now. This field and the
    /// following ones are set from level 12 on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_domains: BTreeSet<DomainId>,
    /// The domains that it could write earlier in this session, and cannot write now.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub formerly_writable: BTreeSet<DomainId>,
    /// `None` unless its process has a recent reading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub libvirt: Option<LibvirtReading>,
}

/// What a worker's regular calls of libvirt have found.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LibvirtReading {
    Answers,
    Fails(Text),
}

/// Records that a worker gets no new work.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Draining {
    /// Since when, on the cluster's clock.
    pub since_ms: u64,
    /// The requester, for display.
    pub by: String,
    pub reason: String,
}

/// An operator's confirmation that a worker's host is down.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfirmedDown {
    /// The session that was quoted.
    pub session: u64,
    /// When, on the cluster's clock.
    pub at_ms: u64,
    /// The operator, for display.
    pub by: String,
    pub reason: String,
}

/// A change of a worker's status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum WorkerChange {
    /// Assigns no new work; running work continues.
    Drain { worker: WorkerId },
    /// Allows new work again.
    Undrain { worker: WorkerId },
    /// Removes a lost or drained worker that has nothing left assigned.
    Remove { worker: WorkerId },
    /// An operator confirms that the host is down and can no longer write.
    ConfirmDown {
        worker: WorkerId,
        /// The session that the operator was shown.
        session: u64,
    },
}

impl WorkerChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Drain { .. } => "worker-drain",
            Self::Undrain { .. } => "worker-undrain",
            Self::Remove { .. } => "worker-remove",
            Self::ConfirmDown { .. } => "worker-confirm-down",
        }
    }

    #[must_use]
    pub fn worker(&self) -> WorkerId {
        match self {
            Self::Drain { worker }
            | Self::Undrain { worker }
            | Self::Remove { worker }
            | Self::ConfirmDown { worker, .. } => *worker,
        }
    }
}

/// A worker's latest probe result for a domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainProbe {
    /// Why the domain is unreachable; `None` if it is reachable.
    pub error: Option<String>,
    /// What new files of the domain get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ownership: Option<Ownership>,
    /// The size of the file system.
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Equal for domains that share a file system on this host.
    pub file_system: String,
    /// Increases with each report of one process, so that late reports are ignored.
    #[serde(default)]
    pub sequence: u64,
    /// When the report arrived, on the cluster's clock; 0 if not recorded.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub seen_ms: u64,
    /// How the host has mounted the domain. Set from level 8 on, if the worker reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount: Option<Box<Mount>>,
    /// At most one of each kind. Set from level 10 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lun_faults: Vec<LunFault>,
    /// Set if the host would reach a block domain but for these LUNs. From level 10 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_luns: Vec<LunExtents>,
    /// Set if the file system cannot take the files of another disk. From level 12 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_inodes: bool,
}

/// A changed probe result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainReport {
    pub domain: DomainId,
    #[serde(rename = "sight")]
    pub probe: DomainProbe,
}

impl Worker {
    /// Whether it has a session.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.session.is_some()
    }

    /// Whether it may be given new work.
    #[must_use]
    pub fn takes_work(&self) -> bool {
        self.is_live() && self.draining.is_none()
    }

    /// The session that it has, or had last.
    #[must_use]
    pub fn last_session(&self) -> Option<u64> {
        self.session.or(self.last_session)
    }

    /// Whether it is live and reaches the domain.
    #[must_use]
    pub fn reaches(&self, domain: DomainId) -> bool {
        self.sees(domain) && self.keys.get(&domain).is_none_or(|key| key.state.allows_work())
    }

    /// Whether it is live and can read the domain.
    pub(crate) fn sees(&self, domain: DomainId) -> bool {
        self.is_live() && self.domains.get(&domain).is_some_and(|probe| probe.error.is_none())
    }

    /// How its host has mounted the domain, if known.
    #[must_use]
    pub fn mount(&self, domain: DomainId) -> Option<&Mount> {
        self.domains.get(&domain)?.mount.as_deref()
    }

    /// Whether its host is known to have mounted the domain read-only.
    #[must_use]
    pub fn is_read_only(&self, domain: DomainId) -> bool {
        self.mount(domain).is_some_and(|mount| mount.read_only)
    }

    /// Whether its release can do the work of this feature level. This is the only place that infers a release.
    #[must_use]
    pub fn supports(&self, level: u32) -> bool {
        if self.identity.feature_level > 0 {
            return level <= self.identity.feature_level;
        }
        // Members of 0.4 read only the flag for this level, and only the version for the later ones.
        if level == LEVEL_8 {
            return !self.ignores_limits;
        }
        let version = &self.identity.version;
        let highest_level = if version.starts_with("0.1.") || version.starts_with("0.2.") {
            LEVEL_8
        } else if version.starts_with("0.3.") {
            LEVEL_9
        } else if version.starts_with("0.4.") {
            LEVEL_10
        } else if version.starts_with("0.6.") {
            // It registered before the cluster could record its level: during the bootstrap, or below level 11.
            LEVEL_12
        } else {
            LEVEL_11
        };
        level <= highest_level
    }

    /// Whether the worker may use a domain at this location.
    #[must_use]
    pub fn owns(&self, location: &Location) -> bool {
        self.owns_path(location.path())
    }

    /// Whether the path is under one of the worker's prefixes, compared by path component.
    #[must_use]
    pub fn owns_path(&self, path: &str) -> bool {
        let is_under = |prefix: &String| {
            let prefix = prefix.trim_end_matches('/');
            path == prefix || path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'))
        };
        self.identity.reach.is_empty() || self.identity.reach.iter().any(is_under)
    }
}
