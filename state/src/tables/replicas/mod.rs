//! Replicas: backups of disks in another domain, with their schedules and restore points (docs/adr/0034).

mod policy;

pub use policy::Exclusion;
pub use policy::Policy;
pub use policy::PolicyChange;
pub use policy::Subject;

use crate::tables::backups::BACKUPS_LEVEL;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::order::DiskProperties;
use sdm_proto::ovirt::Uuid;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Firmware;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;

use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;

/// Each replica has four series of metrics, and a leader checks all schedules every second.
pub const REPLICAS_MAX: usize = 2_000;
/// The volumes of a replica's disk, from level 10 on. No guest reads through them, so they may exceed `chain_max`.
pub const CHAIN_MAX: u64 = 64;
/// The retired chains of one source. Each is a full copy, so storage that keeps failing must not add them without end.
pub const RETIRED_MAX: usize = 8;
/// The old leaves that one source keeps for one replica. That is enough for an hourly replica beside a weekly one.
pub const KEPT_LEAVES_MAX: usize = 200;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// In these rows, the fields that are omitted when empty are set from level 10 on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    pub name: Name,
    pub created_by: TxnId,
    pub created_unix_ms: u64,
    pub domain: DomainId,
    pub disks: Vec<ReplicaDisk>,
    /// The VM whose disks each sync copies. A point also includes its definition, if the cluster has one at that time.
    pub vm: Option<Uuid>,
    pub policy: Policy,
    /// Oldest first. Each is a snapshot of the same name on each of its disks.
    pub points: Vec<Point>,
    pub task: Option<ReplicaTask>,
    pub last_task: Option<ReplicaTask>,
    /// The local time up to which the schedule is done.
    pub scheduled_until_s: u64,
    /// The scheduled syncs that have failed in a row since the last regular one started.
    pub failures: u32,
    /// When the last task ended, on the cluster's clock.
    pub ended_ms: u64,
    /// Why the next sync must not trust the anchors.
    #[serde(rename = "doubt")]
    pub must_compare: Option<Comparison>,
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
    /// Why the last sync made no point. Only a new point clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_error: Option<Refusal>,
    /// Set while its settings are those of the policy for all VMs. From level 12 on, as is the next field.
    #[serde(default, skip_serializing_if = "is_default")]
    pub follows_policy: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirrored: Option<Mirrored>,
    /// The name that its VM had when it last lost its definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_vm_name: Option<String>,
}

/// The last run of a mirror that has copied all points.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mirrored {
    pub unix_ms: u64,
    /// The newest of those points.
    pub point: Name,
}

impl Replica {
    /// The disks that hold its points.
    pub fn targets(&self) -> impl Iterator<Item = DiskId> + '_ {
        self.disks.iter().filter_map(|disk| disk.target)
    }

    /// The disks that hold this point.
    #[must_use]
    pub fn targets_of(&self, point: &Point) -> Vec<DiskId> {
        if point.disks.is_empty() { self.targets().collect() } else { point.disks.clone() }
    }

    /// The names of the source disks that this point has.
    #[must_use]
    pub fn sources_of(&self, point: &Point) -> Vec<Name> {
        let targets = self.targets_of(point);
        let disks = self.disks.iter().filter(|disk| disk.target.is_some_and(|id| targets.contains(&id)));
        disks.map(|disk| disk.name.clone()).collect()
    }

    /// The disks that a sync copies.
    pub fn sources(&self) -> impl Iterator<Item = &ReplicaDisk> {
        self.disks.iter().filter(|disk| disk.source_status == SourceStatus::Source)
    }

    /// One entry for each disk that it copies or has copied.
    pub fn current_disks(&self) -> impl Iterator<Item = &ReplicaDisk> {
        self.disks.iter().filter(|disk| !disk.is_retired())
    }

    pub(crate) fn current_disks_mut(&mut self) -> impl Iterator<Item = &mut ReplicaDisk> {
        self.disks.iter_mut().filter(|disk| !disk.is_retired())
    }

    /// `None` without a task.
    #[must_use]
    pub fn phase(&self) -> Option<TaskPhase<'_>> {
        let phase = match &self.task.as_ref()?.point {
            Some(point) if self.sources().any(|disk| disk.pending.is_none()) => TaskPhase::Snapshot(point),
            Some(point) => TaskPhase::Copy(point),
            None if self.is_removed => TaskPhase::Removal,
            None => TaskPhase::Cleanup,
        };
        Some(phase)
    }

    /// The point that the running sync has yet to add.
    #[must_use]
    pub fn pending_point(&self) -> Option<&Point> {
        match self.phase()? {
            TaskPhase::Snapshot(point) | TaskPhase::Copy(point) => Some(point),
            TaskPhase::Cleanup | TaskPhase::Removal => None,
        }
    }

    #[must_use]
    pub fn point(&self, name: &Name) -> Option<&Point> {
        self.points.iter().find(|point| point.name == *name)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplicaDisk {
    pub source: DiskId,
    /// The source's name when the replica got it. Only retired chains share it.
    pub name: Name,
    /// The format that the source has without snapshots.
    pub format: Format,
    /// The disk that holds the points, from the first sync on.
    pub target: Option<DiskId>,
    /// The ids of the source's snapshots that the replica has created and not deleted yet, oldest first.
    pub snapshots: Vec<VolumeId>,
    /// The one among them that the running sync copies.
    pub pending: Option<VolumeId>,
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "standing")]
    pub source_status: SourceStatus,
    /// The earlier sources of this name, which the VM's definitions at older points have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_sources: Vec<DiskId>,
    /// As the source had them at the newest point.
    #[serde(default, skip_serializing_if = "is_default")]
    pub properties: DiskProperties,
    /// The garbage of the target's earlier placements, oldest first. It may have been collected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Token>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed_leaf: Option<Box<CommittedLeaf>>,
    /// This field and those below are set from level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_anchor: Option<Box<SharedAnchor>>,
    /// The disk that a restore has put in the source's place. The next sync continues with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<DiskId>,
    /// Set while all its points are those of former sources.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_new_source: bool,
    /// The source's domain at the last sync, to which a deleted VM is restored. From level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_domain: Option<DomainId>,
    /// Set if the replica's VM lacked the source at the last sync that found that VM. From level 12 on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_left_vm: bool,
}

impl ReplicaDisk {
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.source_status == SourceStatus::Retired
    }

    /// Whether the replica is meant to copy the source, also if that is missing.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        match self.source_status {
            SourceStatus::Source | SourceStatus::Missing => true,
            SourceStatus::Dropped | SourceStatus::Retired => false,
        }
    }
}

/// An anchor into which the syncs of other replicas have committed leaves. Those leaves have the changes that it now hides.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SharedAnchor {
    /// The id of the source's snapshot whose data the newest point has.
    pub since: VolumeId,
    /// The id of the snapshot that the anchor is now.
    pub snapshot: VolumeId,
    /// Oldest first.
    pub leaves: Vec<KeptLeaf>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeptLeaf {
    pub row: Volume,
    /// The replaced placement that has it.
    pub garbage: Token,
}

/// A leaf that a sync has begun to commit into its anchor. That destroys the anchor's data, but the leaf still has all
/// changes since the anchor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CommittedLeaf {
    /// The anchor's snapshot id.
    pub since: VolumeId,
    pub row: Volume,
    pub place: LeafPlace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeafPlace {
    /// The commit was aborted, in the side of a run that has this token.
    Chain { side: Token },
    /// The commit has finished, and this garbage is the replaced placement.
    Garbage(Token),
}

/// Whether syncs copy a disk. Each sync decides that when it starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceStatus {
    #[default]
    Source,
    /// The source is not in the catalog, or has lost its files. Its last point does not expire.
    Missing,
    /// The source is excluded, or has left the VM.
    Dropped,
    /// A sync has found damage in this chain, and another entry continues the source. From level 11 on.
    Retired,
}

/// The last reading of a volume's file. Below level 12, only the files of replicas have one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FileCheck {
    /// When, on the cluster's clock and on a member's wall clock.
    pub at_ms: u64,
    pub unix_ms: u64,
    pub result: CheckResult,
    /// The disks that must still read the volume as sound, because each can have its own file of it. From level 12 on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unread: BTreeSet<DiskId>,
    /// Set if no checksum shows the damage any more, so that only an operator ends it. From level 12 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unverifiable: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CheckResult {
    Sound,
    /// A transaction has met damage in the file's chain, but only a verification tells in which file.
    Suspect(Text),
    Damaged(Text),
    /// It was not found, and may return. This result and the next one are recorded from level 11 on.
    Absent(Text),
    /// It is sound, but its placement lacks a stable name.
    Unnamed,
}

impl CheckResult {
    /// Whether the file cannot be used until a verification finds it sound.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged(_) | Self::Absent(_) => true,
            Self::Sound | Self::Suspect(_) | Self::Unnamed => false,
        }
    }

    /// What was found, unless the file is sound.
    #[must_use]
    pub fn fault(&self) -> Option<&Text> {
        match self {
            Self::Suspect(cause) | Self::Damaged(cause) | Self::Absent(cause) => Some(cause),
            Self::Sound | Self::Unnamed => None,
        }
    }

    /// The lowest feature level that records it.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Sound | Self::Suspect(_) | Self::Damaged(_) => LEVEL_10,
            Self::Absent(_) | Self::Unnamed => LEVEL_11,
        }
    }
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
    /// The targets that hold it. Empty stands for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskId>,
    /// The sources that it lacks, because they were missing at the sync or their files were damaged later.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Name>,
    /// Orders the points in a directory, whatever the clocks did. From level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// The sources that had damage which no checksum shows, so that the sync may have copied it. From level 12 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_sources: Vec<Name>,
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
    /// The point starts a new chain, or is built on the files below a damaged one.
    Repair,
}

/// A sync or a removal. It runs one transaction at a time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplicaTask {
    /// The transaction that started it.
    pub id: TxnId,
    pub initiator: String,
    /// The point that is still to be made. Without one, only the cleanup is left.
    pub point: Option<Point>,
    pub is_scheduled: bool,
    pub step: Option<TxnId>,
    /// Set once a stopped disk was found dirty or lost. The task then snapshots one stopped disk at a time.
    pub repairs: bool,
    /// The disks that the cleanup has given up on or finished.
    pub skipped: Vec<DiskId>,
    pub error: Option<Refusal>,
    pub cleanup_error: Option<Refusal>,
    /// How long each transaction waits for its locks, if the request has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_wait_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub progress: TaskProgress,
    /// Its transactions inherit this from the request. From level 12 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_saves: bool,
}

/// How far a task has come. It derives from the stored fields.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TaskPhase<'r> {
    /// A source has no snapshot for this point yet.
    Snapshot(&'r Point),
    /// The sync verifies the files that are due, and then copies this point.
    Copy(&'r Point),
    /// The task deletes old anchors and merges expired points. A prune has only this phase.
    Cleanup,
    /// The task deletes the disks and the anchors of a replica that was deleted or promoted.
    Removal,
}

/// What the verifications and merges of a task have done so far.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskProgress {
    pub expiry: Expiry,
    /// The files whose verification has ended, with or without a result.
    pub verified: Vec<VolumeId>,
    /// Set once the copy has met damage. It is repeated only once.
    pub has_met_damage: bool,
    /// Replaced files are no longer kept, and each step waits for their collection.
    pub is_short_of_space: bool,
    /// The lower and the upper file of the merge that is done in place, because the domain has no space for a copy.
    pub in_place: Option<[VolumeId; 2]>,
    /// The disk and the file that a merge in place has written, which needs a new digest.
    pub rewritten: Option<(DiskId, VolumeId)>,
    pub has_merged_base: bool,
    /// The sources whose newest anchor is deleted too, because the commit of an old one into it does not fit.
    pub unanchored: Vec<DiskId>,
    /// Set once the active commits have failed. The task then takes ordinary snapshots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_commit: bool,
    /// Set once the merge in place must free the lower file while it proceeds. From level 11 on, as is the next field.
    #[serde(default, skip_serializing_if = "is_default")]
    pub frees_merged: bool,
    /// The disks on which a merge has committed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub merged: Vec<DiskId>,
    /// How many points the replica had when the prune began. From level 12 on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub points_before: usize,
}

/// Whether a task applies the retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    #[default]
    Off,
    /// The task has added a point.
    AfterSync,
    /// An operator has asked for it.
    Prune,
}

/// A request about a replica. It commits in its first entry. `local_s` is the time in the replica's time zone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReplicaChange {
    Create {
        disks: Vec<DiskId>,
        vm: Option<Uuid>,
        domain: DomainId,
        policy: PolicyChange,
        local_s: u64,
    },
    Set {
        policy: PolicyChange,
        local_s: u64,
        prune: bool,
    },
    Sync {
        compare: bool,
        is_scheduled: bool,
        local_s: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lock_wait_ms: Option<u64>,
    },
    Promote,
    Delete,
    /// Promotes the replica, and defines a VM on its disks.
    PromoteVm(Box<PromotedVm>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PromotedVm {
    pub definition: Definition,
    pub firmware: Firmware,
    /// What the VM lacks of the original.
    pub notes: Vec<Text>,
}

impl ReplicaChange {
    /// The lowest feature level that accepts it.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Create { policy, .. } | Self::Set { policy, .. } if policy.mirror_every_s.is_some() => BACKUPS_LEVEL,
            Self::Create { policy, .. } | Self::Set { policy, .. } if policy.needs_level_11() => LEVEL_11,
            Self::Create { policy, .. } | Self::Set { policy, .. } if policy.needs_level_10() => LEVEL_10,
            Self::Sync { lock_wait_ms: Some(_), .. } => LEVEL_10,
            Self::Create { .. } | Self::Set { .. } | Self::Sync { .. } | Self::Promote | Self::Delete => LEVEL_9,
            Self::PromoteVm(_) => LEVEL_11,
        }
    }

    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Create { .. } => "replica-create",
            Self::Set { .. } => "replica-set",
            Self::Sync { .. } => "replica-sync",
            Self::Promote | Self::PromoteVm(_) => "replica-promote",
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
    /// In a repair, how many of the target's volumes stay. The next one is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sound_layers: Option<usize>,
    /// Where the changes are if the anchor `since` was overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed_leaf: Option<Box<CommittedLeaf>>,
    /// The leaves that other replicas have committed into the anchor since the newest point. From level 11 on, as are the
    /// fields below.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_leaves: Vec<KeptLeaf>,
    /// In a repair, no point needs the volumes above the sound ones.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drops_no_point: bool,
    /// No space is reserved, because the estimate may be too high. The worker stops before the domain is full.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_no_estimate: bool,
}

impl PointCopy {
    /// Whether the new layer has nothing below it.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.target.is_none() || self.sound_layers == Some(0)
    }
}
