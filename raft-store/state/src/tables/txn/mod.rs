//! Transactions: the specification, phase and history of each metadata operation. Finished ones are kept so that a
//! retried request id gets the same result. `domain_spec` and `gc_spec` hold the domain and garbage operations.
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

use crate::tables::attachments::AttachmentChange;
use crate::tables::catalog::Format;
use crate::tables::domain_catalog::Handover;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::gc_spec::GarbageOrder;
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
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// What a transaction is to do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Spec {
    /// A new, empty domain.
    CreateDomain {
        name: Name,
        path: String,
        /// Whether the path need not be a mount point.
        local: bool,
    },
    /// A new, empty disk.
    CreateDisk {
        name: Name,
        domain: DomainId,
        /// Virtual size in bytes.
        size: u64,
        /// Of its volume.
        format: Format,
        /// Whether all blocks of its file are allocated at once.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
        /// What users write about it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// A disk from a file's bytes.
    ImportDisk {
        name: Name,
        domain: DomainId,
        /// Of the file.
        format: Format,
        /// Length of the file.
        file_size: u64,
        /// Bytes of it that are not holes.
        allocated_bytes: u64,
    },
    /// A disk's bytes to a file.
    ExportDisk { disk: DiskId },
    /// What a guest sees of a disk, or of a snapshot of it, to a file: a lone volume as it is, a chain as one raw image.
    ExportChain {
        disk: DiskId,
        /// A snapshot of it; None: as it is now.
        snapshot: Option<VolumeId>,
        /// A chain may become one image.
        collapse: bool,
    },
    /// A disk to another domain.
    MoveDisk {
        disk: DiskId,
        /// Where to.
        to: DomainId,
    },
    /// Away with a disk.
    DeleteDisk { disk: DiskId },
    /// Another name for a disk.
    RenameDisk {
        disk: DiskId,
        /// Its new name.
        name: Name,
    },
    /// Other words about a disk.
    DescribeDisk {
        disk: DiskId,
        /// The words; may be empty.
        description: String,
    },
    /// A larger disk: its leaf grows in place.
    ResizeDisk {
        disk: DiskId,
        /// Its new virtual size in bytes.
        size: u64,
    },
    /// A new disk, or a template, of one volume with what a guest sees in a disk or a snapshot of it.
    CopyDisk {
        disk: DiskId,
        /// A snapshot of it; None: as it is now.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<VolumeId>,
        /// Name of the new one.
        name: Name,
        /// What users write about it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
        to: DomainId,
        /// Of its volume; None: that of the source's leaf.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        format: Option<Format>,
        /// Whether all blocks of its file are allocated at once.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
        /// Whether a chain may become one volume: the copy has no snapshots.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        collapse: bool,
        /// Whether a template is made.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        template: bool,
    },
    /// A new disk that shares what is frozen in another one's chain.
    CloneLinked {
        disk: DiskId,
        /// A snapshot of it; None: as it is now.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<VolumeId>,
        /// Name of the new one.
        name: Name,
        /// What users write about it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// A disk's only volume in another format.
    ConvertDisk {
        disk: DiskId,
        /// Of its volume then.
        format: Format,
        /// Whether all blocks of its file are allocated.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
    },
    /// A disk that shares nothing any more, and has no layer but its own snapshots and its leaf.
    FlattenDisk { disk: DiskId },
    /// Freezes what a disk holds now under a name.
    CreateSnapshot {
        disk: DiskId,
        /// Unique among its snapshots.
        name: Name,
        /// What users write about it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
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
    /// A disk as it was at a snapshot.
    RevertSnapshot {
        disk: DiskId,
        /// The snapshot's frozen volume.
        volume: VolumeId,
        /// Whether snapshots that are newer may go.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        discard_newer: bool,
    },
    /// Whether a volume may be used.
    SetVolumeLegality {
        disk: DiskId,
        volume: VolumeId,
        /// Whether it may.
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
    /// A change of a worker's standing.
    Worker(WorkerChange),
    /// Something about garbage.
    Garbage(GarbageOrder),
    /// Takes a lock and runs an empty step on a worker, to measure the minimum transaction latency.
    Noop {
        /// What it locks, beneath `user/`.
        resource: String,
    },
}

impl Spec {
    /// Every kind as users read it.
    pub const KINDS: [&str; 42] = [
        "domain-create",
        "domain-maintenance",
        "domain-activate",
        "domain-rename",
        "domain-detach",
        "domain-delete",
        "domain-forget",
        "domain-attach",
        "domain-set",
        "disk-create",
        "disk-import",
        "disk-export",
        "disk-move",
        "disk-delete",
        "disk-rename",
        "disk-describe",
        "disk-resize",
        "disk-copy",
        "disk-clone",
        "disk-convert",
        "disk-flatten",
        "disk-attach",
        "disk-detach",
        "template-make",
        "snapshot-create",
        "snapshot-delete",
        "snapshot-revert",
        "volume-legality",
        "volume-accept",
        "projection-repair",
        "worker-drain",
        "worker-undrain",
        "worker-remove",
        "worker-confirm-down",
        "trash-restore",
        "trash-purge",
        "gc-hold",
        "gc-unhold",
        "gc-plan",
        "gc-apply",
        "gc-audit",
        "noop",
    ];

    /// The kind as users read it.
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
            Self::ResizeDisk { .. } => "disk-resize",
            Self::CopyDisk { template: true, .. } => "template-make",
            Self::CopyDisk { .. } => "disk-copy",
            Self::CloneLinked { .. } => "disk-clone",
            Self::ConvertDisk { .. } => "disk-convert",
            Self::FlattenDisk { .. } => "disk-flatten",
            Self::CreateSnapshot { .. } => "snapshot-create",
            Self::DeleteSnapshot { .. } => "snapshot-delete",
            Self::RevertSnapshot { .. } => "snapshot-revert",
            Self::SetVolumeLegality { .. } => "volume-legality",
            Self::AcceptVolume { .. } => "volume-accept",
            Self::RepairProjection { .. } => "projection-repair",
            Self::Domain(change) => change.kind(),
            Self::Attachment(change) => change.kind(),
            Self::Worker(change) => change.kind(),
            Self::Garbage(order) => order.kind(),
            Self::Noop { .. } => "noop",
        }
    }
}

/// Where a transaction stands.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Phase {
    /// For its locks: no marker, reservation, name or job yet.
    Waiting {
        /// Until when, on the cluster's clock.
        deadline_ms: u64,
    },
    /// Locked, marked, being done.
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
    /// Where the disk lies now.
    pub placement: Option<PlacementId>,
    /// Its chain.
    pub volumes: Vec<VolumeId>,
    /// Bytes moved.
    pub bytes: u64,
    /// BLAKE3 of the leaf's file.
    pub blake3: Option<[u8; 32]>,
    /// The attachment that it gave or took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Token>,
    /// The worker whose standing it changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<WorkerId>,
    /// The trash entry from which the deleted disk can be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<Token>,
    /// How long the disk can be restored, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_ms: Option<u64>,
}

/// What is being made: the marker that a commit converts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Marker {
    /// The disk that is made or moved.
    pub disk: Option<DiskId>,
    pub volumes: Vec<VolumeId>,
}

/// A placement that an earlier stage of a transaction built: published, and in the catalog with the commit of the
/// last stage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Built {
    pub domain: DomainId,
    pub placement: PlacementId,
    /// Of the attempt that made it.
    pub token: Token,
    /// What was being made.
    pub marker: Marker,
    /// Its volumes as they lie there.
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

/// Extra work on one volume that the first stage of a transaction needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Preparation {
    /// A job verifies the volume that a merge in place will write, because the first write invalidates its hash.
    VerifyHash,
    /// The step rebuilds the refcounts of the dirty leaf before it freezes that leaf. The step is then work in place.
    RepairRefcounts,
}

/// Something that happened to a transaction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// On the cluster's clock.
    pub at_ms: u64,
    /// In which entry.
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
/// | a resize attempt ended without a result | It is saved in `ending`, and `measures` is set: one more attempt reads the size. The resize commits if the disk grew. |
/// | the second stage of a merge in place has started | The stage is retried. It ends early only if the header is unchanged, a volume is missing, or the domain is forgotten. |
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
    /// Why, for the audit log.
    pub reason: String,
    /// What it is to do.
    pub spec: Spec,
    /// The same in words, with the names of that moment.
    pub summary: Text,
    /// What it works on, in words ("disk/web-01").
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
    /// Where it stands.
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
    /// The client's token under which it was begun: its locks are those of that client's session, unless they are its
    /// own and the token vouches for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub under: Option<Token>,
    /// The client's lock set of that token, where it takes locks of its own beside: that one must still be held when
    /// they are granted, and when it commits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vouched_by: Option<u64>,
    /// Which of its stages is being done, from 0: each builds one placement.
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
    /// Set while the current step or job prepares a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Preparation>,
    /// The placement that the stage before the last one built. Recorded from level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_placement: Option<PlacementId>,
    /// How many orphans an audit turned into garbage. Recorded from level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_orphans: Option<u64>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_first_stage(stage: &u32) -> bool {
    *stage == 0
}

impl Txn {
    /// The phase as users read it.
    #[must_use]
    pub fn phase_name(&self) -> &'static str {
        if self.fencing.is_some() && !self.phase.is_final() { "fencing" } else { self.phase.word() }
    }
}
