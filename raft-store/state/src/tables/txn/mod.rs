//! Transactions: the specification, phase and history of each metadata operation. Finished ones are kept so that a
//! retried request id gets the same result. `domain_spec` and `gc_spec` hold the domain and garbage operations, and
//! `live` the stages on a running VM.
//!
//! ```text
//!            locks free                 report of the winning attempt
//! Begin ──────────────▶ Running ──────────────────────────────────────▶ Committed
//!   │  └─▶ Waiting ──────▲   │ refusal, attempts used up, abort, no worker
//!   │        │               └────────────────────────────────────────▶ Aborted
//!   └────────┴─ not allowed, wait over, changed meanwhile ────────────▶ Refused
//! ```

pub mod domain_spec;
pub mod gc_spec;
pub mod live;

use crate::tables::attachments::AttachmentChange;
use crate::tables::catalog::Format;
use crate::tables::domain_catalog::Handover;
use crate::tables::labels::LabelChange;
use crate::tables::labels::Labels;
use crate::tables::runs::VmChange;
use crate::tables::throttle::Rate;
use crate::tables::throttle::ThrottleChange;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::gc_spec::GarbageOrder;
use crate::tables::txn::live::Live;
use crate::tables::work::VolumeResult;
use crate::tables::work::Work;
use crate::tables::workers::WorkerChange;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// What a transaction is to do. A field that names a snapshot holds the snapshot's id until the locks are granted, and
/// then that of its volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Spec {
    /// Creates an empty domain.
    CreateDomain {
        name: Name,
        #[serde(default, skip_serializing_if = "OwnershipRequest::is_default")]
        ownership: OwnershipRequest,
        path: String,
        /// Whether the path need not be a mount point.
        local: bool,
    },
    /// Creates an empty disk.
    CreateDisk {
        name: Name,
        domain: DomainId,
        /// Virtual size in bytes.
        size: u64,
        /// The volume's format.
        format: Format,
        /// Whether all blocks of its file are allocated at once.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// Imports a file as a disk.
    ImportDisk {
        name: Name,
        domain: DomainId,
        /// The file's format.
        format: Format,
        /// Length of the file, or 0 for a stream whose length is known only at its end.
        file_size: u64,
        /// The file's size without holes.
        allocated_bytes: u64,
    },
    /// Exports a disk to a file.
    ExportDisk { disk: DiskId },
    /// Exports a disk or snapshot: a single volume unchanged, or its guest data as one image.
    ExportChain {
        disk: DiskId,
        /// The snapshot to read; `None` for the current contents.
        snapshot: Option<VolumeId>,
        /// Allows collapsing a chain into one image.
        collapse: bool,
        /// The image's format, from feature level 8 on. `None` keeps that of a single volume, and is raw for a chain.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        format: Option<Format>,
    },
    /// Moves a disk to another domain.
    MoveDisk {
        disk: DiskId,
        /// The target domain.
        to: DomainId,
    },
    /// Deletes a disk.
    DeleteDisk { disk: DiskId },
    /// Renames a disk.
    RenameDisk {
        disk: DiskId,
        /// Its new name.
        name: Name,
    },
    /// Changes a disk's description.
    DescribeDisk {
        disk: DiskId,
        /// May be empty.
        description: String,
    },
    /// Sets and removes labels of a disk.
    LabelDisk { disk: DiskId, change: LabelChange },
    /// Grows a disk's leaf in place.
    ResizeDisk {
        disk: DiskId,
        /// Its new virtual size in bytes.
        size: u64,
    },
    /// Copies a disk or snapshot into a new single-volume disk or template.
    CopyDisk {
        disk: DiskId,
        /// The snapshot to copy; `None` for the current contents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<VolumeId>,
        /// The new disk's name.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
        to: DomainId,
        /// The new volume's format; `None` uses the format of the source's leaf.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        format: Option<Format>,
        /// Whether all blocks of its file are allocated at once.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
        /// Allows collapsing a chain into one volume. The copy has no snapshots.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        collapse: bool,
        /// Whether a template is made.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        template: bool,
    },
    /// Creates a disk that shares the frozen volumes of another disk.
    CloneLinked {
        disk: DiskId,
        /// The snapshot to clone; `None` for the current contents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<VolumeId>,
        /// The new disk's name.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// Converts a single-volume disk to another format.
    ConvertDisk {
        disk: DiskId,
        /// The new format.
        format: Format,
        /// Whether all blocks of its file are allocated.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
    },
    /// Ends a disk's sharing, leaving only its own snapshots and its leaf.
    FlattenDisk { disk: DiskId },
    /// Freezes a disk's current contents as a named snapshot.
    CreateSnapshot {
        disk: DiskId,
        /// Unique among its snapshots.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// Freezes all writable disks of a running VM at one instant.
    SnapshotVm {
        vm: Uuid,
        /// The snapshot's name on each disk.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
        /// Whether to freeze the guest's file systems if its agent answers.
        freeze: bool,
    },
    /// Deletes a snapshot by merging its volume with the one above.
    DeleteSnapshot {
        disk: DiskId,
        /// Its frozen volume.
        volume: VolumeId,
        /// Merges in place instead of writing a new volume, to save space.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        in_place: bool,
    },
    /// Reverts a disk to a snapshot.
    RevertSnapshot {
        disk: DiskId,
        /// The snapshot's frozen volume.
        volume: VolumeId,
        /// Allows discarding newer snapshots.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        discard_newer: bool,
    },
    /// Marks a volume legal or illegal.
    SetVolumeLegality {
        disk: DiskId,
        volume: VolumeId,
        /// The new legality.
        legal: bool,
    },
    /// Records the current hash and size of a volume whose file was changed on purpose outside sdm.
    AcceptVolume {
        /// The disk through which the volume is locked.
        disk: DiskId,
        /// The changed volume.
        volume: VolumeId,
    },
    /// Rewrites the `.meta` files of a disk.
    RepairProjection { disk: DiskId },
    /// A change of a storage domain itself.
    Domain(DomainChange),
    /// A change of a disk's attachments.
    Attachment(AttachmentChange),
    /// Stops a VM, or plugs or unplugs a disk.
    Vm(VmChange),
    /// A change of a worker's status.
    Worker(WorkerChange),
    /// Changes a cluster setting.
    ChangeSetting {
        /// A key of `setting_keys`.
        key: String,
        value: u64,
    },
    /// A trash or garbage collection operation.
    Garbage(GarbageOrder),
    /// Pauses or resumes a job, or sets a rate limit.
    Throttle(ThrottleChange),
    /// Takes a lock and runs an empty step on a worker, to measure the minimum transaction latency.
    Noop {
        /// The resource to lock, under `user/`.
        resource: String,
    },
}

impl Spec {
    /// All user-visible transaction kinds.
    pub const KINDS: [&str; 55] = [
        "domain-create",
        "domain-maintenance",
        "domain-activate",
        "domain-rename",
        "domain-detach",
        "domain-delete",
        "domain-forget",
        "domain-attach",
        "domain-set",
        "domain-sanlock-enable",
        "domain-sanlock-disable",
        "disk-create",
        "disk-import",
        "disk-export",
        "disk-move",
        "disk-delete",
        "disk-rename",
        "disk-describe",
        "disk-label",
        "disk-resize",
        "disk-copy",
        "disk-clone",
        "disk-convert",
        "disk-flatten",
        "disk-attach",
        "disk-detach",
        "vm-stop",
        "vm-attach",
        "vm-detach",
        "template-make",
        "snapshot-create",
        "snapshot-delete",
        "snapshot-revert",
        "vm-snapshot",
        "volume-legality",
        "volume-accept",
        "projection-repair",
        "worker-drain",
        "worker-undrain",
        "worker-remove",
        "worker-confirm-down",
        "setting-change",
        "trash-restore",
        "trash-purge",
        "gc-hold",
        "gc-unhold",
        "gc-plan",
        "gc-apply",
        "gc-audit",
        "job-pause",
        "job-resume",
        "job-limit",
        "worker-limit",
        "domain-limit",
        "noop",
    ];

    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::CreateDomain { .. } => "domain-create",
            Self::CreateDisk { .. } => "disk-create",
            Self::ImportDisk { .. } => "disk-import",
            Self::ExportDisk { .. } | Self::ExportChain { .. } => "disk-export",
            Self::MoveDisk { .. } => "disk-move",
            Self::DeleteDisk { .. } => "disk-delete",
            Self::RenameDisk { .. } => "disk-rename",
            Self::DescribeDisk { .. } => "disk-describe",
            Self::LabelDisk { .. } => "disk-label",
            Self::ResizeDisk { .. } => "disk-resize",
            Self::CopyDisk { template: true, .. } => "template-make",
            Self::CopyDisk { .. } => "disk-copy",
            Self::CloneLinked { .. } => "disk-clone",
            Self::ConvertDisk { .. } => "disk-convert",
            Self::FlattenDisk { .. } => "disk-flatten",
            Self::CreateSnapshot { .. } => "snapshot-create",
            Self::SnapshotVm { .. } => "vm-snapshot",
            Self::DeleteSnapshot { .. } => "snapshot-delete",
            Self::RevertSnapshot { .. } => "snapshot-revert",
            Self::SetVolumeLegality { .. } => "volume-legality",
            Self::AcceptVolume { .. } => "volume-accept",
            Self::RepairProjection { .. } => "projection-repair",
            Self::Domain(change) => change.kind(),
            Self::Attachment(change) => change.kind(),
            Self::Vm(change) => change.kind(),
            Self::Worker(change) => change.kind(),
            Self::ChangeSetting { .. } => "setting-change",
            Self::Garbage(order) => order.kind(),
            Self::Throttle(change) => change.kind(),
            Self::Noop { .. } => "noop",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Phase {
    /// Waiting for locks. It has no marker, reservation, name or job yet.
    Waiting {
        /// Until when, on the cluster's clock.
        deadline_ms: u64,
    },
    /// Holds its locks and marker, and is in progress.
    Running,
    /// Done and visible.
    Committed(Outcome),
    /// Undone; nothing of it is visible.
    Aborted(Refusal),
    /// Never begun.
    Refused(Refusal),
}

impl Phase {
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Self::Waiting { .. } => "waiting",
            Self::Running => "running",
            Self::Committed(_) => "committed",
            Self::Aborted(_) => "aborted",
            Self::Refused(_) => "refused",
        }
    }

    /// Whether it has its outcome.
    #[must_use]
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Waiting { .. } | Self::Running)
    }
}

/// What a committed transaction made.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The domain it made or works in.
    pub domain: Option<DomainId>,
    pub disk: Option<DiskId>,
    /// The disk's current placement.
    pub placement: Option<PlacementId>,
    /// Its chain.
    pub volumes: Vec<VolumeId>,
    /// Bytes moved.
    pub bytes: u64,
    /// BLAKE3 of the leaf's file.
    pub blake3: Option<[u8; 32]>,
    /// The block digest of the same bytes, from feature level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<[u8; 32]>,
    /// The attachment that was granted or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Token>,
    /// The worker whose status changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<WorkerId>,
    /// The trash entry from which the deleted disk can be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<Token>,
    /// How long the disk can be restored, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_ms: Option<u64>,
    /// The format of an exported image, from feature level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
}

/// What is being made: the marker that a commit converts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Marker {
    /// The disk that is made or moved.
    pub disk: Option<DiskId>,
    pub volumes: Vec<VolumeId>,
}

/// A placement built by an earlier stage. It is published on storage, and enters the catalog when the last stage
/// commits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Built {
    pub domain: DomainId,
    pub placement: PlacementId,
    /// The token of the attempt that built it.
    pub token: Token,
    pub marker: Marker,
    /// The volumes as the worker reported them.
    pub volumes: Vec<VolumeResult>,
}

/// A lost worker may still write in place, so the transaction must keep its locks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fencing {
    pub worker: WorkerId,
    /// Its session when it was lost.
    pub session: u64,
    /// Since when, on the cluster's clock.
    pub since_ms: u64,
    /// How it was lost.
    pub why: Text,
}

/// Extra work that the first stage of a transaction needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preparation {
    /// A job verifies the volume that a merge in place will write, because the first write invalidates its hash.
    VerifyHash,
    /// The step rebuilds the refcounts of the dirty leaf before it freezes that leaf. The step is then work in place.
    RepairRefcounts,
    /// A step initializes the domain's lease files, so that workers can join its lockspace.
    InitLeases,
}

/// How a transaction derives new volumes from old ones. It is fixed at the beginning, because the order and the commit
/// must agree even if the feature level rises between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inheritance {
    /// They keep the exact size. A merge at the root keeps preallocation and the raw format.
    Full,
    /// Like `Full`, but a merge writes qcow2, because a worker found something that raw cannot hold.
    Qcow2Only,
}

/// Something that happened to a transaction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// On the cluster's clock.
    pub at_ms: u64,
    /// The log index.
    pub index: u64,
    pub text: Text,
}

/// A transaction, and its state machine. [`Phase`] is the outer state:
///
/// ```text
///  Begin ──▶ Waiting ──locks granted──▶ Running ──last stage done──▶ Committed
///    │          │ timeout, abort, or       │ abort, refusal, attempts used up
///    │          │ the plan changed         ▼
///    └──────────┴──▶ Refused             Aborted
/// ```
///
/// A running transaction does its `stage`s in order. Each stage has one [`Work`] (`step` or `job`), and a
/// `preparation` can come before the first. The work goes through these states:
///
/// ```text
///     ┌──────────── failed or stopped; retry after a pause ─────────────┐
///     ▼                                                                 │
///  pending ──worker chosen──▶ assigned ─────────────────────────────────┤
///     ▲                        │   ▲  └──done──▶ next stage, or commit  │
///     │     in place and the   │   │ the worker returns                 │ in place, and bytes
///     │     worker is lost     ▼   │ on the same boot                   │ may be unsynced
///     ├────────fenced─────── `fencing`                                  ▼
///     └────────fenced, or a later attempt on that host has synced── `Work::pinned`
/// ```
///
/// While work is pinned, only the pinned host gets the next attempt. An abort takes effect at once, except here:
///
/// | situation | effect of the abort |
/// |---|---|
/// | an attempt writes in place, or the work is pinned | It is saved in `ending` and applied after the worker reports or is fenced. Work that has finished by then commits. |
/// | an earlier attempt may still hold the storage lease | It is saved in `ending` and applied after a later attempt has held the lease. |
/// | a resize attempt ended without a result | It is saved in `ending`, and `measures` is set: one more attempt reads the size. The resize commits if the disk grew. |
/// | the second stage of a merge in place has started | The stage is retried. It ends early only if the header is unchanged, a volume is missing, or the domain is forgotten. |
/// | a [live](live) stage needs a result | It is saved in `ending`, and the worker cancels the stage if it still can. Its result decides. |
/// | a domain attach has taken the domain | It is saved in `ending`, and the transaction first returns the domain. |
/// | a domain is already leaving the catalog | It is refused. |
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Txn {
    /// The request's id.
    pub id: TxnId,
    /// Hash of the request as the user gave it.
    pub request_hash: [u8; 32],
    /// Who asked, for display.
    pub initiator: String,
    /// For the audit log.
    pub reason: String,
    pub spec: Spec,
    /// A description of `spec`, with the names that were current at the time.
    pub summary: Text,
    /// The affected objects, for display ("disk/web-01").
    pub objects: Vec<String>,
    pub began_ms: u64,
    /// In which entry it began.
    pub began_index: u64,
    /// Wall clock of the member that took the request, milliseconds since 1970; shown, never compared.
    #[serde(default)]
    pub began_unix_ms: u64,
    /// When it got its outcome; 0 before.
    pub finished_ms: u64,
    /// Last entry that changed it.
    pub changed_index: u64,
    pub phase: Phase,
    /// Its lock set while it waits or runs: index of the entry that asked.
    pub lock: Option<u64>,
    /// What is being made.
    pub marker: Option<Marker>,
    /// Its short step, if it has one.
    pub step: Option<Work>,
    /// Its job, if it has one.
    pub job: Option<u64>,
    /// Attempts that its step or job took; set when it finishes.
    #[serde(default)]
    pub attempts: u32,
    /// The error of the last failed attempt.
    #[serde(default)]
    pub last_error: Option<Text>,
    /// What happened, oldest first.
    pub history: Vec<Event>,
    /// The token of the client lock under which the transaction began. The transaction uses that session's locks,
    /// unless it takes its own and the token only vouches for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub under: Option<Token>,
    /// The client's lock set, if the transaction also takes its own locks. It must still be held when those are granted
    /// and at commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vouched_by: Option<u64>,
    /// The current stage, from 0. Each stage builds one placement.
    #[serde(default, skip_serializing_if = "is_first_stage")]
    pub stage: u32,
    /// What the stages before it built.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub built: Vec<Built>,
    /// Set while a lost worker may still write in place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fencing: Option<Fencing>,
    /// A pending abort, applied once no worker can write in place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ending: Option<Refusal>,
    /// Set while the only remaining work is to read the disk's size.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub measures: bool,
    /// How far the catalog of a domain that is detached or attached has been written or read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
    /// Set while the current step or job is a preparation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Preparation>,
    /// The placement that the stage before the last one built. Recorded from level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_placement: Option<PlacementId>,
    /// How many orphans an audit turned into garbage. Recorded from level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_orphans: Option<u64>,
    /// Set from level 8 on, if the transaction builds on existing volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inheritance: Option<Inheritance>,
    /// Whether its job is paused. Like the limit, it is kept here because the job may not exist yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The rate limit of its job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<Rate>,
    /// The labels of the disk that it creates.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Set if it acts on a running VM. `stage` then stays 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<Box<Live>>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_first_stage(stage: &u32) -> bool {
    *stage == 0
}

impl Txn {
    /// The user-visible phase name.
    #[must_use]
    pub fn phase_name(&self) -> &'static str {
        if self.fencing.is_some() && !self.phase.is_final() { "fencing" } else { self.phase.word() }
    }
}
