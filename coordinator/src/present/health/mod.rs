//! Derives the health of each object from readings. `status`, the lists, the page and the metrics all show this result.
//!
//! - `volumes`: volumes, disks and the trash.
//! - `hosts`, `domains`: hosts, the domains on each host, and whole domains.
//! - `block_domains`, `lockspaces`: the findings about LUNs and their space, and about a host's SANLock.
//! - `vms`, `replicas`, `members`: one kind of object each.
//!
//! A parameter `now_unix_ms` is the member's wall clock, by which evidence expires also while the cluster is down.

pub(crate) mod block_domains;
pub(crate) mod domains;
pub(crate) mod hosts;
pub(crate) mod lockspaces;
pub(crate) mod members;
pub(crate) mod replicas;
#[cfg(test)]
mod tests;
pub(crate) mod vms;
pub(crate) mod volumes;

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

const DAY_MS: u64 = 86_400_000;

/// What an operator must know, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub code: Reason,
    pub message: String,
    pub hint: String,
}

impl Finding {
    pub fn new(code: Reason, message: String, hint: impl Into<String>) -> Self {
        Self { code, message, hint: hint.into() }
    }

    fn of_refusal(code: Reason, refusal: &Refusal) -> Self {
        Self::new(code, refusal.message.to_string(), refusal.hint.as_str())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The file had its checksum.
    Verification,
    /// The domain's directories had all files of the catalog.
    Audit,
    /// sdm has lately made the disk. This is the grace period of a new one.
    Creation,
    /// A sync has made a restore point.
    Point,
    /// A worker with a session probes the domain, and reports each change.
    Probe,
    /// libvirt answers a worker with a session.
    Libvirt,
    /// The worker renews its lease.
    Session,
    /// The member stores the leader's entries.
    Replication,
}

impl Evidence {
    pub fn word(self) -> &'static str {
        match self {
            Self::Verification => "verification",
            Self::Audit => "audit",
            Self::Creation => "creation",
            Self::Point => "point",
            Self::Probe => "probe",
            Self::Libvirt => "libvirt",
            Self::Session => "session",
            Self::Replication => "replication",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    /// `at_unix_ms` is `None` for evidence that is renewed every few seconds.
    Good {
        evidence: Evidence,
        at_unix_ms: Option<u64>,
    },
    /// Nothing has read it yet, or its last reading has expired.
    #[default]
    Unknown,
    /// It is unknown, because an observer is silent. That is a finding, but no diagnosis.
    Overdue(Finding),
    Bad(Finding),
}

impl Health {
    /// The result of an observer that is running now.
    fn current(evidence: Evidence) -> Self {
        Self::Good { evidence, at_unix_ms: None }
    }

    /// The result of a good reading, which expires. The time of a reading from an earlier release is 0.
    fn recent(evidence: Evidence, at_unix_ms: u64, lifetime_ms: u64, now_unix_ms: u64) -> Self {
        // The clocks of members differ a little, but a reading from the far future must not last until then.
        if at_unix_ms > 0 && now_unix_ms.abs_diff(at_unix_ms) < lifetime_ms {
            Self::Good { evidence, at_unix_ms: Some(at_unix_ms) }
        } else {
            Self::Unknown
        }
    }

    /// A whole is as bad as its worst part. Of equally bad parts the first counts, and of good ones the oldest.
    fn worst(parts: impl IntoIterator<Item = Self>) -> Self {
        parts.into_iter().min_by_key(Self::goodness).unwrap_or_default()
    }

    /// The first of these sources that has a good reading.
    fn or_else(self, other: impl FnOnce() -> Self) -> Self {
        if self == Self::Unknown { other() } else { self }
    }

    /// Sorts the worst first.
    pub fn goodness(&self) -> (u8, u64) {
        match self {
            Self::Bad(_) => (0, 0),
            Self::Overdue(_) => (1, 0),
            Self::Unknown => (2, 0),
            Self::Good { at_unix_ms, .. } => (3, at_unix_ms.unwrap_or(u64::MAX)),
        }
    }

    pub fn word(&self) -> &'static str {
        match self {
            Self::Good { .. } => "ok",
            Self::Unknown | Self::Overdue(_) => "unknown",
            Self::Bad(_) => "bad",
        }
    }

    pub fn into_finding(self) -> Option<Finding> {
        match self {
            Self::Good { .. } | Self::Unknown => None,
            Self::Overdue(finding) | Self::Bad(finding) => Some(finding),
        }
    }
}
