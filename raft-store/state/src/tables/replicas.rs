//! Replicas: backups of disks in another domain, with their schedules and restore points (docs/adr/0034).

use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;

use crate::tables::catalog::Format;
use crate::tables::retention::Keep;
use crate::tables::retention::WEEK_OFFSET_S;
use crate::tables::throttle::Rate;

/// Each replica has three series of metrics, and a leader checks all schedules every second.
pub const REPLICAS_MAX: usize = 2_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    pub name: Name,
    pub created_by: TxnId,
    pub created_unix_ms: u64,
    pub domain: DomainId,
    pub disks: Vec<ReplicaDisk>,
    /// The VM whose definition each point includes, if the cluster has one at that time.
    pub vm: Option<Uuid>,
    pub policy: Policy,
    /// Oldest first. Each is a snapshot of the same name on every disk.
    pub points: Vec<Point>,
    pub task: Option<Task>,
    pub last_task: Option<Task>,
    /// The local time up to which the schedule is done.
    pub scheduled_until_s: u64,
    /// The scheduled syncs that have failed in a row since the last regular one started.
    pub failures: u32,
    /// When the last task ended, on the cluster's clock.
    pub ended_ms: u64,
    /// Why the next sync must not trust the anchors.
    pub doubt: Option<Comparison>,
    /// The cluster's epoch at the newest point.
    pub epoch: u64,
    /// The points since both sides were last read whole, and when that was.
    pub increments: u32,
    pub compared_ms: u64,
    /// When the bases were last rewritten.
    pub merged_ms: u64,
    pub diverged: bool,
    /// Set once it was promoted or deleted. The row stays until its disks and anchors are gone.
    pub is_removed: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplicaDisk {
    pub source: DiskId,
    /// The source's name when the replica was created.
    pub name: Name,
    /// The format that the source has without snapshots.
    pub format: Format,
    /// The disk that holds the points, from the first sync on.
    pub target: Option<DiskId>,
    /// The ids of the source's snapshots that the replica has created and not deleted yet, oldest first.
    pub snapshots: Vec<VolumeId>,
    /// The one among them that the running sync copies.
    pub pending: Option<VolumeId>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Point {
    pub name: Name,
    /// The transaction that started its sync.
    pub sync: TxnId,
    pub unix_ms: u64,
    /// The same time in the replica's time zone, in seconds since 1970.
    pub local_s: u64,
    pub method: Method,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Method {
    Full,
    Increment,
    Comparison(Comparison),
}

/// Why a sync reads all data on both sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    Requested,
    Periodic,
    NoAnchor,
    AnchorGone,
    ClusterRestored,
    /// A snapshot's id may stand for other data by now.
    ChangedOutside,
    Diverged,
}

/// A sync or a removal. It runs one transaction at a time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Task {
    /// The transaction that started it.
    pub id: TxnId,
    pub initiator: String,
    /// The point that is still to be made. Without one, only the cleanup is left.
    pub point: Option<Point>,
    pub is_scheduled: bool,
    pub step: Option<TxnId>,
    /// Set once a stopped disk was found dirty. Only the snapshot of a single disk repairs that.
    pub repairs: bool,
    /// The disks that the cleanup has given up on or finished.
    pub skipped: Vec<DiskId>,
    pub error: Option<Refusal>,
    pub cleanup_error: Option<Refusal>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// 0 without a schedule.
    pub every_s: u64,
    /// The time of day from which the intervals count.
    pub at_s: u32,
    /// Only members interpret it. They put local times into their requests.
    pub time_zone: String,
    pub keep: Keep,
    pub limit: Option<Rate>,
    pub anchor: bool,
}

/// The settings that a request names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PolicyChange {
    pub every_s: Option<u64>,
    pub at_s: Option<u32>,
    pub time_zone: Option<String>,
    pub keep: Option<Keep>,
    /// 0 removes the limit.
    pub limit: Option<u64>,
    pub anchor: Option<bool>,
}

impl Default for Policy {
    fn default() -> Self {
        Self { every_s: 0, at_s: 0, time_zone: "UTC".to_owned(), keep: Keep::DEFAULT, limit: None, anchor: true }
    }
}

impl Policy {
    #[must_use]
    pub fn with(&self, change: &PolicyChange) -> Self {
        Self {
            every_s: change.every_s.unwrap_or(self.every_s),
            at_s: change.at_s.unwrap_or(self.at_s),
            time_zone: change.time_zone.as_ref().unwrap_or(&self.time_zone).clone(),
            keep: change.keep.unwrap_or(self.keep),
            limit: change.limit.map_or(self.limit, Rate::from_wire),
            anchor: change.anchor.unwrap_or(self.anchor),
        }
    }

    /// The first scheduled time after `local_s`.
    #[must_use]
    pub fn next_after(&self, local_s: u64) -> Option<u64> {
        let since = local_s.saturating_add(WEEK_OFFSET_S).saturating_sub(self.at_s.into());
        Some(local_s.saturating_add(self.every_s - since.checked_rem(self.every_s)?))
    }
}

/// A request about a replica. It commits in its first entry. `local_s` is the time in the replica's time zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReplicaChange {
    Create { disks: Vec<DiskId>, vm: Option<Uuid>, domain: DomainId, policy: PolicyChange, local_s: u64 },
    Set { policy: PolicyChange, local_s: u64, prune: bool },
    Sync { compare: bool, is_scheduled: bool, local_s: u64 },
    Promote,
    Delete,
}

impl ReplicaChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Create { .. } => "replica-create",
            Self::Set { .. } => "replica-set",
            Self::Sync { .. } => "replica-sync",
            Self::Promote => "replica-promote",
            Self::Delete => "replica-delete",
        }
    }
}

/// What the transaction that adds a point copies for one disk. Snapshots are named by their ids.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PointCopy {
    pub source: DiskId,
    pub snapshot: VolumeId,
    /// The anchor, if it is trusted.
    pub since: Option<VolumeId>,
    pub target: Option<DiskId>,
    /// The name of a new target.
    pub name: Name,
}
