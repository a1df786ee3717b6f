//! Transactions: the specification, phase and history of each metadata operation. Finished ones are kept so that a
//! retried request id gets the same result. `spec` lists the operations, `domain_spec` and `gc_spec` hold those on
//! domains and garbage, and `live` the stages on a running VM. `description` states the facts of each operation, `groups` divides them,
//! `progress` how far a transaction has come, `merge` how it merges layers, and `stored` the encoding of its row.
//!
//! ```text
//!            locks free                 report of the winning attempt
//! Begin ──────────────▶ Running ──────────────────────────────────────▶ Committed
//!   │  └─▶ Waiting ──────▲   │ refusal, attempts used up, abort, no worker
//!   │        │               └────────────────────────────────────────▶ Aborted
//!   └────────┴─ not allowed, wait over, changed meanwhile ────────────▶ Refused
//! ```

pub mod description;
pub mod domain_spec;
pub mod gc_spec;
mod groups;
pub mod live;
mod merge;
mod progress;
mod spec;
mod stored;

pub use merge::MergeMethod;
pub use merge::MergeStage;
pub use progress::DiscardProgress;
pub use progress::Progress;
pub use spec::PartialExport;
pub use spec::Spec;

use crate::tables::catalog::Format;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::work::VolumeResult;
use crate::tables::work::Work;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use sdm_proto::values::Rate;
use sdm_proto::values::labels::Labels;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;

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
    pub fn as_str(&self) -> &'static str {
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
    /// The disks of a promoted replica, as they were before. From level 12 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub promoted: Vec<ReplicaDisk>,
}

/// What is being made: the marker that a commit converts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Marker {
    /// The disk that is made or moved.
    pub disk: Option<DiskId>,
    pub volumes: Vec<VolumeId>,
    /// In a relocation: the volumes that are not copied, with the placement from which each is linked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<VolumeId, PlacementId>,
}

impl Marker {
    pub(crate) fn new(disk: DiskId, volumes: Vec<VolumeId>) -> Self {
        Self { disk: Some(disk), volumes, links: BTreeMap::new() }
    }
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
    /// A job checks that a layer can be committed into its parent, while the parent is still a snapshot.
    CheckCommit,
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
/// A running transaction does its stages in order. Each stage has one [`Work`] (`step` or `job`), and a
/// preparation can come before the first; [`Progress`] says which. The work goes through these states:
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
/// | an attempt writes in place, or the work is pinned | It is saved in `pending_abort` and applied after the worker reports or is fenced. Work that has finished by then commits. |
/// | an earlier attempt may still hold the storage lease | It is saved in `pending_abort` and applied after a later attempt has held the lease. |
/// | a resize attempt ended without a result | It is saved in `pending_abort`, and one more attempt reads the size. The resize commits if the disk grew. |
/// | an attempt of a merge in place was fenced while it copied | It is saved in `pending_abort`, and one more attempt reads the size, if a worker can take it. |
/// | the second stage of a merge in place has started | The stage is retried. It ends early only if the header is unchanged, a volume is missing, or the domain is forgotten. |
/// | a [live](live) stage needs a result | It is saved in `pending_abort`, and the worker cancels the stage if it still can. Its result decides. |
/// | a domain attach has taken the domain | It is saved in `pending_abort`, and the transaction first returns the domain. |
/// | a domain is already leaving the catalog | It is refused. |
/// | a task has an open step | It is saved in `pending_abort`, and passed to the step. The task ends with that step. |
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "stored::StoredTxn")]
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
    pub attempts: u32,
    /// The error of the last failed attempt.
    pub last_error: Option<Text>,
    /// What happened, oldest first.
    pub history: Vec<Event>,
    /// The token of the client lock under which the transaction began. The transaction uses that session's locks,
    /// unless it takes its own and the token only vouches for them.
    pub client_lock: Option<Token>,
    /// The client's lock set, if the transaction also takes its own locks. It must still be held when those are granted
    /// and at commit.
    pub vouched_by: Option<u64>,
    pub progress: Progress,
    /// What the earlier stages built.
    pub built: Vec<Built>,
    /// Set while a lost worker may still write in place.
    pub fencing: Option<Fencing>,
    /// A pending abort, applied once no worker can write in place.
    pub pending_abort: Option<Refusal>,
    /// The placement that the stage before the last one built. Recorded from level 8 on.
    pub earlier_placement: Option<PlacementId>,
    /// How many orphans an audit turned into garbage. Recorded from level 8 on.
    pub adopted_orphans: Option<u64>,
    /// Set from level 8 on, if the transaction builds on existing volumes.
    pub inheritance: Option<Inheritance>,
    /// The stored form of [`MergeMethod::CommitDown`]; read it through [`Txn::merge_method`]. Set from level 10 on.
    pub commits_down: bool,
    /// Whether its job is paused. Like the limit, it is kept here because the job may not exist yet.
    pub paused: bool,
    /// The rate limit of its job.
    pub limit: Option<Rate>,
    /// The labels of the disk that it creates.
    pub labels: Labels,
    /// The task of which it is a step.
    pub task_id: Option<TxnId>,
    /// It goes on although VMs lose their saved memory.
    pub discards_saves: bool,
}

impl Txn {
    /// Whether it has started a replica's task, and only waits for that task's outcome.
    #[must_use]
    pub fn awaits_replica(&self) -> bool {
        matches!(self.spec, Spec::Replica { .. }) && self.phase == Phase::Running && self.lock.is_none()
    }

    /// The user-visible phase name.
    #[must_use]
    pub fn phase_name(&self) -> &'static str {
        if self.fencing.is_some() && !self.phase.is_final() { "fencing" } else { self.phase.as_str() }
    }
}
