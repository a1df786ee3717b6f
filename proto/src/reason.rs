//! The reason codes of all refusals and failures. Programs match these codes, so a code is never renamed or removed.
//! The error reference is generated from the doc comments.

use serde::Deserialize;
use serde::Serialize;
use strum::AsRefStr;
use strum::Display;
use strum::EnumIter;
use strum::EnumMessage;
use strum::EnumString;

/// Why a request was refused or failed. Refusals store and send the code as a string, so that a code from a newer
/// release passes through an older one unchanged.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Hash,
    AsRefStr,
    Display,
    EnumIter,
    EnumMessage,
    EnumString,
    Serialize,
    Deserialize,
)]
#[serde(into = "String", try_from = "String")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum Reason {
    /// ?
    Aborted,
    /// ?
    AbortRecorded,
    /// ?
    AdvertiseNeeded,
    /// ?
    AdvertiseRequired,
    /// ?
    AlreadyAttached,
    /// ?
    AlreadyFounded,
    /// ?
    AlreadySo,
    /// ?
    AlreadyThere,
    /// ?
    AlreadyVotes,
    /// ?
    Ambiguous,
    /// ?
    AmbiguousName,
    /// ?
    AnnouncedElsewhere,
    /// ?
    AnnouncedOtherwise,
    /// ?
    AnotherName,
    /// ?
    AnyMember,
    /// ?
    AssignmentUnreadable,
    /// ?
    Attached,
    /// ?
    AttachmentUnfenced,
    /// ?
    AttemptsUsedUp,
    /// ?
    AttemptClosed,
    /// ?
    BackupDamaged,
    /// ?
    BackupInterrupted,
    /// ?
    BackupNewer,
    /// ?
    BadAccess,
    /// ?
    BadAddress,
    /// ?
    BadAnswer,
    /// ?
    BadCandidate,
    /// ?
    BadChange,
    /// ?
    BadCheckIn,
    /// ?
    BadCloneKind,
    /// ?
    BadClusterId,
    /// ?
    BadConfiguration,
    /// ?
    BadCount,
    /// ?
    BadDescription,
    /// ?
    BadDomainCatalog,
    /// ?
    BadDomainId,
    /// ?
    BadDuration,
    /// ?
    BadFill,
    /// ?
    BadFolder,
    /// ?
    BadFormat,
    /// ?
    BadForward,
    /// ?
    BadGarbageId,
    /// ?
    BadHello,
    /// ?
    BadJoin,
    /// ?
    BadKind,
    /// ?
    BadLockId,
    /// ?
    BadLockSet,
    /// ?
    BadLockToken,
    /// ?
    BadLockWait,
    /// ?
    BadMessage,
    /// ?
    BadMode,
    /// ?
    BadName,
    /// ?
    BadNonce,
    /// ?
    BadObject,
    /// ?
    BadOrder,
    /// ?
    BadPageToken,
    /// ?
    BadPath,
    /// ?
    BadPlan,
    /// ?
    BadPreallocation,
    /// ?
    BadReport,
    /// ?
    BadRequest,
    /// ?
    BadRequestId,
    /// ?
    BadResource,
    /// ?
    BadSecret,
    /// ?
    BadSecretFile,
    /// ?
    BadSequence,
    /// ?
    BadSession,
    /// ?
    BadSize,
    /// ?
    BadToken,
    /// ?
    BadTransactionId,
    /// ?
    BadVolumeId,
    /// ?
    BlockSize,
    /// ?
    CannotKill,
    /// ?
    CannotListen,
    /// ?
    CannotStart,
    /// ?
    CannotWrite,
    /// ?
    CatalogChanged,
    /// ?
    ChainNotCollapsed,
    /// ?
    ChainTooLong,
    /// ?
    ChangedWhileWaiting,
    /// ?
    CheckingIn,
    /// ?
    CheckBrokeOff,
    /// ?
    CollectionFailed,
    /// ?
    CommandNotFound,
    /// ?
    CommandNotRun,
    /// ?
    CommandTooLarge,
    /// ?
    Compacted,
    /// ?
    ConfirmationNeeded,
    /// ?
    ContentDiffers,
    /// ?
    Defect,
    /// ?
    DeletionAssigned,
    /// ?
    DemoFailed,
    /// ?
    DiskExists,
    /// ?
    DiskFailed,
    /// ?
    DiskIllegal,
    /// ?
    DiskNotFound,
    /// ?
    DiskNowhere,
    /// ?
    DomainActive,
    /// ?
    DomainCorrupt,
    /// ?
    DomainDeleted,
    /// ?
    DomainExists,
    /// ?
    DomainForgotten,
    /// ?
    DomainInMaintenance,
    /// ?
    DomainInUse,
    /// ?
    DomainLeftOut,
    /// ?
    DomainMaintenance,
    /// ?
    DomainMissing,
    /// ?
    DomainNotDetached,
    /// ?
    DomainNotFound,
    /// ?
    DomainPathInUse,
    /// ?
    DomainPathTaken,
    /// ?
    DomainReached,
    /// ?
    DomainReleased,
    /// ?
    DomainTaken,
    /// ?
    DomainTooLarge,
    /// ?
    DomainUnreachable,
    /// ?
    EmptyAnswer,
    /// ?
    EmptyFile,
    /// ?
    EndlessPages,
    /// ?
    EpochChanged,
    /// ?
    EvenVoters,
    /// ?
    EvidenceMismatch,
    /// ?
    ExportFailed,
    /// ?
    ExportIsOver,
    /// ?
    FeatureLevel,
    /// ?
    FenceRequired,
    /// ?
    FileChanged,
    /// ?
    FileExists,
    /// ?
    FileNotFound,
    /// ?
    FileNotReadable,
    /// ?
    FileNotWritable,
    /// ?
    FillFailed,
    /// ?
    FolderDamaged,
    /// ?
    FolderInUse,
    /// ?
    FolderNotEmpty,
    /// ?
    FolderNotFound,
    /// ?
    FolderUnusable,
    /// ?
    ForeignDomain,
    /// ?
    FormatWrong,
    /// ?
    GarbageHeld,
    /// ?
    GarbageNotFound,
    /// ?
    GraceTooLong,
    /// ?
    HashMismatch,
    /// ?
    HashWrong,
    /// ?
    HasSnapshots,
    /// ?
    HostAmbiguous,
    /// ?
    HostNeeded,
    /// ?
    IdentityGone,
    /// ?
    IdentityUnusable,
    /// ?
    IllegalVolumes,
    /// ?
    ImageEmpty,
    /// ?
    IndexInFuture,
    /// ?
    Interrupted,
    /// ?
    InvalidOrder,
    /// ?
    InPlaceUnsupported,
    /// ?
    IoError,
    /// ?
    IoFailed,
    /// ?
    JoinsItself,
    /// ?
    LastVoter,
    /// ?
    LeaderLost,
    /// ?
    LeaderSilent,
    /// ?
    Locked,
    /// ?
    LocksLost,
    /// ?
    LockBroken,
    /// ?
    LockGivenUp,
    /// ?
    LockNotFound,
    /// ?
    LockNotHeld,
    /// ?
    LockOfAnother,
    /// ?
    LockOfTransaction,
    /// ?
    LockWaitOver,
    /// ?
    LockWaitTimeout,
    /// ?
    LogGone,
    /// ?
    LogUnusable,
    /// ?
    MarkWrong,
    /// ?
    MembershipChanging,
    /// ?
    MembershipRefused,
    /// ?
    MemberBehind,
    /// ?
    MemberExists,
    /// ?
    MemberFailed,
    /// ?
    MemberNotFound,
    /// ?
    MemberRunning,
    /// ?
    MemberStopping,
    /// ?
    MemberStops,
    /// ?
    MemberUnreachable,
    /// ?
    MetadataWrong,
    /// ?
    NameMissing,
    /// ?
    NewerSnapshots,
    /// ?
    NewerVersion,
    /// ?
    NobodyListens,
    /// ?
    NothingDone,
    /// ?
    NothingKnown,
    /// ?
    NothingToSet,
    /// ?
    NotAdoptable,
    /// ?
    NotAttached,
    /// ?
    NotABackup,
    /// ?
    NotAClient,
    /// ?
    NotADirectory,
    /// ?
    NotAFile,
    /// ?
    NotAMember,
    /// ?
    NotAMemberYet,
    /// ?
    NotAMountPoint,
    /// ?
    NotASnapshot,
    /// ?
    NotATemplate,
    /// ?
    NotAVoter,
    /// ?
    NotAWorker,
    /// ?
    NotCaughtUp,
    /// ?
    NotClosed,
    /// ?
    NotConfirmed,
    /// ?
    NotFounded,
    /// ?
    NotInTrash,
    /// ?
    NotJoined,
    /// ?
    NotLarger,
    /// ?
    NotLeader,
    /// ?
    NotReached,
    /// ?
    NotRebased,
    /// ?
    NotReconciled,
    /// ?
    NotRestorable,
    /// ?
    NotRestored,
    /// ?
    NotTransferred,
    /// ?
    NotWritable,
    /// ?
    NotYet,
    /// ?
    NoAnswer,
    /// ?
    NoCommonWorker,
    /// ?
    NoDomainCatalog,
    /// ?
    NoHello,
    /// ?
    NoLiveWorker,
    /// ?
    NoMember,
    /// ?
    NoMemberHere,
    /// ?
    NoPort,
    /// ?
    NoProcess,
    /// ?
    NoQuorum,
    /// ?
    NoRuntime,
    /// ?
    NoShape,
    /// ?
    NoSpace,
    /// ?
    NoSuccessor,
    /// ?
    NoSuchProcess,
    /// ?
    NoTrash,
    /// ?
    NoWorker,
    /// ?
    NoWorkerForPath,
    /// ?
    OldCopy,
    /// ?
    Orphaned,
    /// ?
    OtherClustersDomain,
    /// ?
    OtherLocks,
    /// ?
    OtherPoolsDomain,
    /// ?
    OutcomeUnknown,
    /// ?
    OutputFailed,
    /// ?
    OutOfReach,
    /// ?
    PathMissing,
    /// ?
    PlacementMissing,
    /// ?
    PlanApplied,
    /// ?
    PlanChanged,
    /// ?
    PlanExpired,
    /// ?
    PlanNotFound,
    /// ?
    ProcessDied,
    /// ?
    ProcessEnded,
    /// ?
    Qcow2BackingFile,
    /// ?
    Qcow2Corrupt,
    /// ?
    Qcow2DataFile,
    /// ?
    Qcow2Dirty,
    /// ?
    Qcow2Encrypted,
    /// ?
    Qcow2Invalid,
    /// ?
    Qcow2Truncated,
    /// ?
    Qcow2Unsupported,
    /// ?
    QuorumWouldBeLost,
    /// ?
    RaftFailed,
    /// ?
    ReaderGone,
    /// ?
    ReasonMissing,
    /// ?
    ReasonNeeded,
    /// ?
    ReasonTooLong,
    /// ?
    ReconciliationCut,
    /// ?
    RemovedMember,
    /// ?
    ReplyUnreadable,
    /// ?
    RequestIdForeign,
    /// ?
    RequestIdReused,
    /// ?
    RequestTooOld,
    /// ?
    Restored,
    /// ?
    RetentionTooLong,
    /// ?
    RpcFailed,
    /// ?
    SameMember,
    /// ?
    SecondCluster,
    /// ?
    SecretNeeded,
    /// ?
    SecretRequired,
    /// ?
    ServerFailed,
    /// ?
    SessionExpired,
    /// ?
    SessionLost,
    /// ?
    SessionNotNamed,
    /// ?
    SharedVolume,
    /// ?
    SingleVoter,
    /// ?
    SizeInvalid,
    /// ?
    SizeMismatch,
    /// ?
    SizeTooLarge,
    /// ?
    SizeTwice,
    /// ?
    SizeUnaligned,
    /// ?
    SizeWrong,
    /// ?
    SizeZero,
    /// ?
    SnapshotBroken,
    /// ?
    SnapshotExists,
    /// ?
    SnapshotNotFound,
    /// ?
    SnapshotNotStored,
    /// ?
    SnapshotUnderWay,
    /// ?
    SourceGone,
    /// ?
    SourceStopped,
    /// ?
    SourceUnreachable,
    /// ?
    StateDiverged,
    /// ?
    Stopped,
    /// ?
    StorageHangs,
    /// ?
    StorageUnsupported,
    /// ?
    StreamInvalid,
    /// ?
    Suspended,
    /// ?
    TemplateInUse,
    /// ?
    TemplateReadOnly,
    /// ?
    TicketUnknown,
    /// ?
    TimedOut,
    /// ?
    TokenDoesNotCover,
    /// ?
    TokenInUse,
    /// ?
    TokenStale,
    /// ?
    TooManyAttachments,
    /// ?
    TooManyBackups,
    /// ?
    TooManyCalls,
    /// ?
    TooManyClones,
    /// ?
    TooManyClusters,
    /// ?
    TooManyDisks,
    /// ?
    TooManyDomains,
    /// ?
    TooManyForgotten,
    /// ?
    TooManyLocks,
    /// ?
    TooManyMembers,
    /// ?
    TooManySessions,
    /// ?
    TooManyTransactions,
    /// ?
    TooManyVolumes,
    /// ?
    TooManyWorkers,
    /// ?
    TransactionNotFound,
    /// ?
    TransactionUnderLock,
    /// ?
    TransferBusy,
    /// ?
    TransferDamaged,
    /// ?
    TransferFailed,
    /// ?
    TransferInterrupted,
    /// ?
    TrashNotFound,
    /// ?
    TryAgain,
    /// ?
    TxnCommitted,
    /// ?
    TxnEnding,
    /// ?
    TxnFencing,
    /// ?
    TxnFinal,
    /// ?
    TxnGoesForward,
    /// ?
    TxnNotFound,
    /// ?
    TxnRunning,
    /// ?
    TxnWaitsForLocks,
    /// ?
    Unavailable,
    /// ?
    UnexpectedEntry,
    /// ?
    UnexpectedOutcome,
    /// ?
    UnexpectedReply,
    /// ?
    UnknownCall,
    /// ?
    UnknownName,
    /// ?
    Unreachable,
    /// ?
    Usage,
    /// ?
    VolumeChanged,
    /// ?
    VolumeInUse,
    /// ?
    VolumeMissing,
    /// ?
    VolumeNotFound,
    /// ?
    VolumeShared,
    /// ?
    VolumeUnused,
    /// ?
    WhatToPurge,
    /// ?
    WorkerBusy,
    /// ?
    WorkerDraining,
    /// ?
    WorkerGone,
    /// ?
    WorkerInUse,
    /// ?
    WorkerLive,
    /// ?
    WorkerLost,
    /// ?
    WorkerNameInUse,
    /// ?
    WorkerNotFound,
    /// ?
    WorkerUnreachable,
    /// ?
    WrongCluster,
    /// ?
    WrongEpoch,
    /// ?
    WrongPeer,
    /// ?
    WrongSession,
    /// ?
    WrongSize,
    /// ?
    WrongVolumes,
}

impl PartialEq<Reason> for String {
    fn eq(&self, reason: &Reason) -> bool {
        self == reason.as_ref()
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        reason.to_string()
    }
}

impl TryFrom<String> for Reason {
    type Error = strum::ParseError;

    fn try_from(code: String) -> Result<Self, Self::Error> {
        code.parse()
    }
}
