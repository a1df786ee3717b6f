//! Log entries and their commands. A command is a request; `apply` decides whether it takes effect.

pub use crate::tables::sessions::SessionRef;
pub use crate::tables::sessions::Under;

use crate::tables::catalog::Format;
use crate::tables::cluster::certificates::CertificateChange;
use crate::tables::cluster::members::AnnouncedMember;
use crate::tables::cluster::restore::Reconcile;
use crate::tables::cluster::restore::VolumePresence;
use crate::tables::cluster::settings::Settings;
use crate::tables::cluster::workers::DomainReport;
use crate::tables::cluster::workers::LibvirtReading;
use crate::tables::cluster::workers::WorkerIdentity;
use crate::tables::gc::audits::AuditOutcome;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::replicas::CheckResult;
use crate::tables::runs::BeginKind;
use crate::tables::runs::BeginRun;
use crate::tables::runs::Halt;
use crate::tables::runs::RunRequest;
use crate::tables::shared_storage::extents::Suspicion;
use crate::tables::shared_storage::leases::LockspaceReports;
use crate::tables::tasks::Action;
use crate::tables::txn::Spec;
use crate::tables::work::Report;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::PoolId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamp;
use sdm_proto::storage::StorageProbe;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use sdm_proto::values::Rate;
use sdm_proto::values::labels::Labels;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;
use strum::IntoStaticStr;

/// One log entry's payload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The cluster's clock when the leader proposed the entry.
    pub stamp_ms: u64,
    /// The leader's wall clock in milliseconds since 1970, or 0. It dates the entry's events, and no decision reads it.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub unix_ms: u64,
    /// Random bytes of the proposer: the only source of secrets.
    pub entropy: [u8; 16],
    pub command: Command,
}

/// A request to change the state. Commands are stored, so variants and fields may only be added, with a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Command {
    /// The first entry of a cluster.
    Found(Found),
    /// Only advances the clock.
    Tick,
    /// Gives a joining process its member id, or the one it has.
    AddMember(AddMember),
    /// A member reports which feature levels it supports.
    ReportMember {
        id: u64,
        version: String,
        /// Highest feature level it supports.
        feature_level_max: u32,
    },
    /// A member reports its current address and how often its data directory was started.
    ReportStart {
        /// The member's id.
        id: u64,
        /// This start's number.
        starts: u64,
        /// The address at which other members reach it.
        address: String,
    },
    /// Announces that a member will join under this name.
    AnnounceMember(AnnouncedMember),
    /// Removes a member that has left the Raft membership. Its name can be reused, but its id cannot.
    RemoveMember { id: u64 },
    /// Withdraws an announcement.
    WithdrawMember { name: Name },
    /// A member reports its state hash after the entry at `index`.
    ReportStateHash { member: u64, index: u64, hash: [u8; 32] },
    /// Raises the feature level, when every member supports it.
    RaiseFeatureLevel { level: u32 },
    /// Records or revokes certificates or join tokens.
    #[strum(serialize = "change-certificates")]
    Certificates(CertificateChange),
    /// Opens a session of a client or a worker.
    OpenSession(OpenSession),
    /// Ends a session at its owner's request.
    CloseSession(SessionRef),
    /// Ends sessions whose lease expired. Applies only to the epochs that the leader saw.
    ExpireSessions { sessions: Vec<SessionRef> },
    /// A client session asks for a lock set of `user/…` resources.
    AcquireLocks(AcquireLocks),
    /// A client session releases a lock set, or stops waiting for it.
    ReleaseLocks {
        session: SessionRef,
        sequence: u64,
        /// The lock set's id.
        lock: u64,
    },
    /// A worker's domains changed.
    ReportDomains { session: SessionRef, items: Vec<DomainReport> },
    /// A worker reports on all of its sanlock lockspaces.
    ReportLockspaces { session: SessionRef, reports: LockspaceReports },
    /// A worker reports on an attempt.
    ReportAttempt { session: SessionRef, token: Token, report: Report },
    /// An operator releases a session's lock set, without using a sequence number.
    ReleaseLockOf {
        session: SessionRef,
        /// The lock set's id.
        lock: u64,
    },
    /// An operator takes a lock set away from its owner.
    BreakLock(BreakLock),
    /// Opens a transaction.
    Begin(Begin),
    /// Aborts a transaction.
    Abort { txn: TxnId, reason: String },
    /// Starts the next attempt of a transaction without waiting for the retry delay.
    RetryTxn { txn: TxnId, by: String },
    /// Assigns the deletion of garbage that is due.
    Collect { garbage: Vec<Token> },
    /// Records what an audit of a domain found.
    RecordAudit { domain: DomainId, outcome: AuditOutcome },
    /// Records what a worker's probe found out about a domain's storage.
    RecordProbe { domain: DomainId, worker: WorkerId, probe: Box<StorageProbe> },
    /// A step in reconciling a restored cluster with its storage.
    Reconcile(Reconcile),
    /// Such a step for a domain that has accepted LUNs. It is refused once another acceptance has begun.
    ReconcileAccepted { domain: DomainId, acceptance: Token, step: Reconcile },
    /// Records that the LUNs of a domain are older than the state. `acceptance` is the last one before they were read.
    ReportOutdated {
        domain: DomainId,
        acceptance: Option<Token>,
        evidence: Text,
        #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
        suspicion: Suspicion,
    },
    /// Reports a stamp of a placement that the member's state has not ordered.
    ReportStamp { placement: PlacementId, stamp: Stamp },
    /// Reports the mark of one of this cluster's placements whose transaction the member's state lacks.
    ReportMark { token: Token, txn: TxnId },
    /// Records the sizes that a worker found for leaves that guests write or have written.
    RecordMeasurements { measurements: Vec<Measurement> },
    /// A member reports that this session's worker cannot pause or limit jobs. The worker's identity cannot say so,
    /// because a session may be older than the feature level.
    ReportOldWorker { session: SessionRef },
    /// Records the digests that a check computed for volumes that had only a BLAKE3.
    RecordDigests { disk: DiskId, volumes: Vec<VerifiedVolume> },
    /// A member reports that this session's worker keeps stable paths and drives libvirt.
    ReportVmHost { session: SessionRef },
    /// A member reports whether libvirt answers this session's worker. `None` withdraws an outdated reading.
    ReportLibvirt { session: SessionRef, reading: Option<LibvirtReading> },
    /// A worker begins or ends a VM's run on its host. `sequence` rises with each new request of the session.
    #[strum(serialize = "vm-run")]
    Run { session: SessionRef, sequence: u64, request: RunRequest },
    /// The client of an import or export cannot connect to the worker of this attempt.
    ReportUnreachable { txn: TxnId, token: Token },
    /// Begins the next transaction of a replica's task, or ends the task. It changes nothing while one is open.
    /// `refusal` is what a member has found on the storage, and refuses that transaction.
    AdvanceReplica { name: Name, unix_ms: u64, refusal: Option<Refusal> },
    /// Records what a check has found in the files of a replica's placement.
    RecordChecks { placement: PlacementId, unix_ms: u64, files: Vec<(VolumeId, CheckResult)> },
    /// Begins the merge of a deleted snapshot's volume, if that is due. `refusal` is as in `AdvanceReplica`.
    BeginMerge { volume: VolumeId, unix_ms: u64, refusal: Option<Refusal> },
    /// A member reports the number of job slots of this session's worker.
    ReportJobSlots { session: SessionRef, max_jobs: u32 },
    /// Takes the next action of a task. It changes nothing unless the task still has this sequence number.
    AdvanceTask { task: TxnId, sequence: u64, unix_ms: u64, action: Action },
    /// Opens the import for which a task waits.
    BeginUpload { task: TxnId, begin: Begin },
    /// Extends a task's wait for its client.
    RenewTask { task: TxnId },
}

/// Both checksums of a volume's file, from one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedVolume {
    pub volume: VolumeId,
    pub blake3: [u8; 32],
    pub digest: [u8; 32],
}

/// The bootstrap parameters of a cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Found {
    /// New at every bootstrap and restore.
    pub cluster_id: ClusterId,
    /// Unchanged by a restore.
    pub pool_id: PoolId,
    /// 1 at a bootstrap.
    pub epoch: u64,
    pub member: AddMember,
    /// Stored in the entry so that a later build with different defaults replays to the same state.
    pub settings: Settings,
}

/// A request to join the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AddMember {
    /// Unique among members.
    pub name: Name,
    pub address: String,
    /// A random value that is generated once and kept in the data directory.
    pub incarnation: String,
    pub version: String,
    /// Highest feature level it supports.
    pub feature_level_max: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OpenSession {
    pub owner: SessionOwner,
    /// The requested lease; clamped to the configured limits.
    pub ttl_ms: u64,
    /// Chosen by the client to make opening idempotent.
    pub nonce: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SessionOwner {
    /// A client, with a display label.
    Client(String),
    Worker(WorkerIdentity),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AcquireLocks {
    pub session: SessionRef,
    pub sequence: u64,
    pub resources: Vec<(Resource, Mode)>,
    /// How long to wait; 0 tries once.
    pub wait_ms: u64,
    pub why: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BreakLock {
    /// The lock set's id.
    pub lock: u64,
    /// Never empty.
    pub reason: String,
    pub by: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Begin {
    /// The request id, which is also the transaction id.
    pub id: TxnId,
    /// Hash of the request as the user gave it.
    pub request_hash: [u8; 32],
    /// The deadline for this copy of the request, on the cluster's clock.
    pub not_after_ms: u64,
    /// The cluster's clock at the member's linearizable read that did not know the id.
    #[serde(default)]
    pub looked_up_ms: u64,
    /// Wall clock of the member that took the request, milliseconds since 1970; shown, never compared.
    #[serde(default)]
    pub unix_ms: u64,
    pub initiator: String,
    /// For the audit log.
    pub reason: String,
    /// How long to wait for locks; 0 tries once.
    pub lock_wait_ms: u64,
    /// What to do, with names resolved to ids.
    pub spec: Spec,
    /// The client's lock under which it is to run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub under: Option<Under>,
    /// The rate limit of its job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<Rate>,
    /// The labels of the disk that it creates.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// It goes on although VMs lose their saved memory. From level 12 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_saves: bool,
}

impl Begin {
    /// A transaction that the cluster begins by itself. Its id is new, so it needs no request hash and no deadline.
    pub(crate) fn internal(id: TxnId, spec: Spec, unix_ms: u64) -> Self {
        Self {
            id,
            request_hash: [0; 32],
            not_after_ms: 0,
            looked_up_ms: 0,
            unix_ms,
            initiator: String::new(),
            reason: String::new(),
            lock_wait_ms: 0,
            spec,
            under: None,
            limit: None,
            labels: Labels::new(),
            discards_saves: false,
        }
    }
}

impl Command {
    /// The command's name in logs.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {} ms", self.command.kind(), self.stamp_ms)
    }
}

impl Command {
    /// Whether the command is allowed during a split: it may end the split and does not depend on suspect rows. `Tick`
    /// is not allowed.
    #[must_use]
    pub fn is_allowed_during_split(&self) -> bool {
        matches!(
            self,
            Self::Found(_) | Self::ReportMember { .. } | Self::ReportStateHash { .. } | Self::RemoveMember { .. }
        )
    }

    /// The lowest feature level that accepts this command.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        match self {
            Self::OpenSession(OpenSession { owner: SessionOwner::Worker(worker), .. }) if worker.feature_level > 0 => {
                LEVEL_11
            }
            Self::Begin(Begin { discards_saves: true, .. })
            | Self::BeginUpload { begin: Begin { discards_saves: true, .. }, .. }
            | Self::Run { request: RunRequest::ReportMissingDisk { .. }, .. }
            | Self::ReportLibvirt { .. }
            | Self::ReportStamp { .. }
            | Self::ReportMark { .. }
            | Self::Reconcile(
                Reconcile::RecordChanges { .. } | Reconcile::DropGarbage { .. } | Reconcile::HoldUnfinished { .. },
            ) => LEVEL_12,
            Self::Reconcile(Reconcile::AdoptDisk(adoption))
            | Self::ReconcileAccepted { step: Reconcile::AdoptDisk(adoption), .. }
                if !adoption.lost.is_empty() || adoption.disk.later_change.is_some() =>
            {
                LEVEL_12
            }
            Self::AdvanceTask { .. } | Self::BeginUpload { .. } | Self::RenewTask { .. } => LEVEL_11,
            Self::Run { request: RunRequest::Begin(BeginRun { kind: BeginKind::ManagedRestore, .. }), .. } => LEVEL_11,
            Self::Run { request: RunRequest::ReportQemu { .. } | RunRequest::ReportDevices { .. }, .. } => LEVEL_11,
            Self::Run { request: RunRequest::ReportGuest { halt: Some(Halt::NeedsRestart), .. }, .. } => LEVEL_11,
            Self::Run { request: RunRequest::ReportFirmware { fresh_parts, is_withheld, .. }, .. }
                if *is_withheld || !fresh_parts.is_empty() =>
            {
                LEVEL_11
            }
            Self::Run { request: RunRequest::ReportGuest { .. } | RunRequest::ReportFirmware { .. }, .. } => LEVEL_9,
            Self::Run { request: RunRequest::ReportChain(_) | RunRequest::ReportReserve(_), .. } => LEVEL_9,
            Self::RecordChecks { files, .. } => files.iter().map(|(_, result)| result.level()).fold(LEVEL_10, u32::max),
            Self::BeginMerge { .. } | Self::ReportJobSlots { .. } => LEVEL_10,
            Self::ReportOutdated { suspicion, .. } if *suspicion != Suspicion::Restored => LEVEL_11,
            Self::ReconcileAccepted { .. } | Self::ReportOutdated { .. } => LEVEL_10,
            Self::Reconcile(Reconcile::AddDomain { .. } | Reconcile::HoldGarbage { .. }) => LEVEL_11,
            Self::Reconcile(Reconcile::Forget { .. }) => LEVEL_10,
            Self::Certificates(change) if change.needs_level_11() => LEVEL_11,
            Self::Certificates(change) if change.needs_level_9() => LEVEL_9,
            Self::Begin(begin) if begin.limit.is_some() || !begin.labels.is_empty() => {
                begin.spec.describe().level.max(LEVEL_8)
            }
            Self::Begin(begin) => begin.spec.describe().level,
            Self::AdvanceReplica { .. }
            | Self::ReportUnreachable { .. }
            | Self::ReportAttempt { report: Report::Layout(_) | Report::Sealed(_), .. } => LEVEL_9,
            Self::Reconcile(
                Reconcile::Discard { .. }
                | Reconcile::Layout { .. }
                | Reconcile::Maps { .. }
                | Reconcile::Mapped { .. },
            ) => LEVEL_9,
            Self::Reconcile(Reconcile::MarkVolumes { volumes })
                if volumes.iter().any(|read| read.presence == VolumePresence::Damaged) =>
            {
                LEVEL_9
            }
            Self::Reconcile(Reconcile::AdoptDisk(_))
            | Self::ReportAttempt { report: Report::Images(_) | Report::Live(_), .. }
            | Self::RecordMeasurements { .. }
            | Self::RecordAudit { .. }
            | Self::RecordProbe { .. }
            | Self::RecordDigests { .. }
            | Self::ReportLockspaces { .. }
            | Self::ReportOldWorker { .. }
            | Self::ReportVmHost { .. }
            | Self::Certificates(_)
            | Self::Run { .. } => LEVEL_8,
            Self::Found(_)
            | Self::Tick
            | Self::AddMember(_)
            | Self::ReportMember { .. }
            | Self::ReportStart { .. }
            | Self::AnnounceMember(_)
            | Self::RemoveMember { .. }
            | Self::WithdrawMember { .. }
            | Self::ReportStateHash { .. }
            | Self::RaiseFeatureLevel { .. }
            | Self::OpenSession(_)
            | Self::CloseSession(_)
            | Self::ExpireSessions { .. }
            | Self::AcquireLocks(_)
            | Self::ReleaseLocks { .. }
            | Self::ReportDomains { .. }
            | Self::ReportAttempt { .. }
            | Self::ReleaseLockOf { .. }
            | Self::BreakLock(_)
            | Self::Abort { .. }
            | Self::RetryTxn { .. }
            | Self::Collect { .. }
            | Self::Reconcile(_) => FEATURE_LEVEL_MIN,
        }
    }
}

/// A leaf that needs measuring, as the catalog has it. Its measurement is void once any of these fields has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaf {
    pub disk: DiskId,
    pub domain: DomainId,
    pub placement: PlacementId,
    pub volume: VolumeId,
    pub format: Format,
    pub virtual_size: u64,
    /// The host that has the disk attached for writing, or `None` if that attachment has ended.
    pub writer: Option<WorkerId>,
    /// The entry in which the attachment began, or ended if it has.
    pub since_index: u64,
}

/// The sizes that a worker found for a leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurement {
    pub leaf: Leaf,
    /// The size that a guest sees, or 0 if the file does not state one.
    pub virtual_size: u64,
    pub file_size: u64,
    pub allocated_bytes: u64,
}
