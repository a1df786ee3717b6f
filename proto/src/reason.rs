//! The reason codes of all refusals and failures. Programs match these codes, so a code is never renamed or removed.
//! The error reference is generated from the doc comments. Codes with a similar meaning name each other.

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
    /// The transaction was aborted.
    Aborted,
    /// The abort was recorded, but takes effect only once the worker is known to have stopped writing.
    AbortRecorded,
    /// The member has no address that other members can use, so `--advertise` is required.
    /// See also `ADVERTISE_REQUIRED`.
    AdvertiseNeeded,
    /// `--listen` is a wildcard address, so `--advertise` is required. See also `ADVERTISE_NEEDED`.
    AdvertiseRequired,
    /// The disk already has an attachment that conflicts with the request.
    AlreadyAttached,
    /// The cluster has already been bootstrapped.
    AlreadyFounded,
    /// The host already has a configuration, identities or data.
    AlreadySetUp,
    /// The disk or volume already has the requested format or legality.
    AlreadySo,
    /// The disk is already in the target domain.
    AlreadyThere,
    /// The replacement member is already a voter.
    AlreadyVotes,
    /// The name matches several objects and needs a type prefix such as `disk/`. See also `AMBIGUOUS_NAME`.
    Ambiguous,
    /// The name matches several items in the trash, so an id is required. See also `AMBIGUOUS`.
    AmbiguousName,
    /// The member tried to join from another address than the announced one.
    AnnouncedElsewhere,
    /// The member is already announced with another address or role.
    AnnouncedOtherwise,
    /// The data directory belongs to a member with a different name.
    AnotherName,
    /// A member's history archive lacks records that it has yet to write or to fetch from another member.
    ArchiveBehind,
    /// A database of a member's history archive is damaged, and its records are not repaired.
    ArchiveDamaged,
    /// A member cannot write its history archive, usually because the file system is nearly full.
    ArchiveWriteFailed,
    /// The status check found that a thin array has refused a write to a block domain for lack of space.
    ArrayFull,
    /// The worker cannot decode an assignment, usually because it needs an upgrade.
    AssignmentUnreadable,
    /// The operation is not allowed while the disk is attached to a host.
    Attached,
    /// The session that owned an attachment has ended, and the host may still be writing.
    AttachmentUnfenced,
    /// The transaction was aborted because all its attempts failed.
    AttemptsUsedUp,
    /// A worker reported on an attempt that has already been closed.
    AttemptClosed,
    /// The status check found that a domain's last scheduled audit could not read the storage.
    AuditFailed,
    /// The backup file is corrupt.
    BackupDamaged,
    /// The status check found that a member's last scheduled backup failed or does not finish.
    BackupFailed,
    /// The backup could not be written or transferred completely.
    BackupInterrupted,
    /// The backup was written by a newer version of sdm.
    BackupNewer,
    /// The status check found that no reachable member has a recent scheduled backup.
    BackupOld,
    /// The attach request does not specify read or write access.
    BadAccess,
    /// An address is not a usable HOST:PORT.
    BadAddress,
    /// A member's response is incomplete or of the wrong type.
    BadAnswer,
    /// A placement chosen for adoption is not a valid candidate.
    BadCandidate,
    /// A certificate or a certificate request is malformed, or names no principal and role.
    BadCertificate,
    /// A membership request between members contains no change.
    BadChange,
    /// A member's identity check contains inconsistent data.
    BadCheckIn,
    /// `--checksum` is not a SHA-256 value.
    BadChecksum,
    /// The clone kind is unknown.
    BadCloneKind,
    /// The value is not a cluster id.
    BadClusterId,
    /// The configuration file, or a worker's options, are missing or invalid.
    BadConfiguration,
    /// The request names no garbage items, or too many.
    BadCount,
    /// The description is too long or contains control characters.
    BadDescription,
    /// A disk label or a label filter is malformed.
    BadDiskLabel,
    /// The catalog stored in a detached domain is corrupt or inconsistent.
    BadDomainCatalog,
    /// The value is not a domain id.
    BadDomainId,
    /// The value is not a duration such as 30s or 5m.
    BadDuration,
    /// The sizes requested for a generated benchmark catalog are invalid.
    BadFill,
    /// The demo's directory cannot be used or removed.
    BadFolder,
    /// The disk format is missing or unknown.
    BadFormat,
    /// The leader cannot accept a command that another member forwarded.
    BadForward,
    /// The value is not a garbage id.
    BadGarbageId,
    /// A worker's hello message is invalid.
    BadHello,
    /// sanlock's I/O timeout is not a whole number of seconds from 1 to 60.
    BadIoTimeout,
    /// A join request is invalid.
    BadJoin,
    /// The join token is incomplete or mistyped.
    BadJoinToken,
    /// The filter matches no kind of transaction, event or garbage.
    BadKind,
    /// The label of the lock session contains a control character.
    BadLabel,
    /// The limit of a list is too large.
    BadLimit,
    /// The value is not a lock id.
    BadLockId,
    /// The lock set is empty, too large or otherwise invalid.
    BadLockSet,
    /// The environment variables that pass a lock to a child command are incomplete or invalid.
    BadLockToken,
    /// The lock wait exceeds 24 hours.
    BadLockWait,
    /// A message from a member or worker lacks a required field.
    BadMessage,
    /// The lock mode is unknown, or not allowed for this resource.
    BadMode,
    /// The value is not a valid name.
    BadName,
    /// The session nonce is empty or too long.
    BadNonce,
    /// The name or id to explain is empty or too long.
    BadObject,
    /// The devices, the extent size or the number of volumes of a block domain are not valid.
    BadLayout,
    /// An internal error caused the source file to be read out of order or incompletely.
    BadOrder,
    /// The owner or mode for a domain is not valid, or the worker's host does not know the user or group.
    BadOwnership,
    /// The page token does not belong to this list.
    BadPageToken,
    /// The path is not absolute, not normalized or too long.
    BadPath,
    /// The value is not the number of a collection plan.
    BadPlan,
    /// A preallocated qcow2 volume needs feature level 8 and upgraded workers.
    BadPreallocation,
    /// The value is not a rate, or is below the lowest limit.
    BadRate,
    /// The reason for the lock contains a control character.
    BadReason,
    /// A replica's disks, schedule or retention are not valid.
    BadReplica,
    /// A member cannot decode a worker's report.
    BadReport,
    /// A request to a worker is incomplete or exceeds a limit.
    BadRequest,
    /// The request id is not a UUID.
    BadRequestId,
    /// The value is not a resource that can be locked.
    BadResource,
    /// The role is unknown.
    BadRole,
    /// The call has no secret, or its secret differs from the cluster's.
    BadSecret,
    /// The secret file cannot be read, or is too short or too large.
    BadSecretFile,
    /// A host name, an SSH key or a file for cloud-init is unreadable or invalid.
    BadSeed,
    /// A session's sequence numbers must start at 1.
    BadSequence,
    /// The session id is missing or invalid.
    BadSession,
    /// The setting is read-only, or does not allow this value.
    BadSetting,
    /// The value is not a size such as 40GiB, or is too small. See also `SIZE_INVALID`.
    BadSize,
    /// A file of an identity or of the CA cannot be read, used or written.
    BadTlsDir,
    /// The value is not a fencing token.
    BadToken,
    /// The value is not a transaction id.
    BadTransactionId,
    /// The URL is not valid, or its scheme is neither `http` nor `https`.
    BadUrl,
    /// The VM's XML is malformed or too large, or describes a disk in a way that is not supported.
    BadVmDefinition,
    /// The value is not a volume id.
    BadVolumeId,
    /// The disk has a block job that sdm did not start.
    BlockJobActive,
    /// QEMU ended a block job before it was complete, for example because the target is full.
    BlockJobFailed,
    /// The demo cannot kill one of its processes.
    CannotKill,
    /// The process cannot listen on its address.
    CannotListen,
    /// The demo cannot start one of its processes.
    CannotStart,
    /// The demo cannot write its sample image. See also `FILE_NOT_WRITABLE` and `NOT_WRITABLE`.
    CannotWrite,
    /// The domain was detached again after its catalog was read.
    CatalogChanged,
    /// The CA's certificate expires within 180 days.
    CaExpiring,
    /// A member or worker has missed a step of the CA's replacement.
    CaMismatch,
    /// The name that a host wants to enroll with already has a valid certificate.
    CertificateExists,
    /// A certificate has expired.
    CertificateExpired,
    /// A certificate expires soon and has not been renewed.
    CertificateExpiring,
    /// A member uses the certificate, so revoking it requires `--force`.
    CertificateInUse,
    /// The cluster knows no certificate with this serial number or name.
    CertificateNotFound,
    /// A certificate is not valid yet, usually because a host's clock is wrong.
    CertificateNotYetValid,
    /// The client presented no certificate.
    CertificateRequired,
    /// A certificate was revoked.
    CertificateRevoked,
    /// The disk has several volumes, so copying it into one requires `--collapse`.
    ChainNotCollapsed,
    /// The disk's volume chain is too long for this operation.
    ChainTooLong,
    /// QEMU uses a chain that is neither the catalog's nor the one that the transaction built.
    ChainUnknown,
    /// The storage or a host shows a change from after the backup of a restored cluster, about which an operator must decide.
    ChangedSinceBackup,
    /// The catalog changed while the request waited for its locks, and the request no longer applies.
    ChangedWhileWaiting,
    /// The member has just started and is still verifying its identity with the other members.
    CheckingIn,
    /// The domain check ended before it was complete.
    CheckBrokeOff,
    /// The source of an import does not have the checksum that `--checksum` or an OVA's manifest gives.
    /// See also `HASH_MISMATCH` and `HASH_WRONG`.
    ChecksumMismatch,
    /// The clocks of two hosts differ by more than 30 seconds.
    ClockSkew,
    /// No leader confirmed the status in time, but the quorum is not known to be lost. See also `NO_QUORUM`.
    ClusterSlow,
    /// Some garbage could not be deleted.
    CollectionFailed,
    /// The program to run under the lock was not found.
    CommandNotFound,
    /// The program to run under the lock could not be executed.
    CommandNotRun,
    /// The request is too large for a Raft log entry.
    CommandTooLarge,
    /// The requested events are too old and have been discarded.
    Compacted,
    /// The command needs confirmation, and none was given for this object. See also `NOT_CONFIRMED`.
    ConfirmationNeeded,
    /// The request id belongs to an import of a file with different contents.
    ContentDiffers,
    /// qemu-img cannot read or convert the image.
    ConversionFailed,
    /// The compressed source of an import, or its OVA, is damaged or truncated.
    DecompressionFailed,
    /// An internal error occurred; report it as a bug. See also `INTERNAL`.
    Defect,
    /// Another command changed the VM's definition while it was being edited.
    DefinitionChanged,
    /// Deletion of the garbage item has already been assigned to a worker.
    DeletionAssigned,
    /// A step of the demo failed or timed out.
    DemoFailed,
    /// A disk or template with this name already exists.
    DiskExists,
    /// The member stopped because of an I/O error or corruption in its data directory.
    DiskFailed,
    /// The disk or snapshot includes an illegal volume and must not be used.
    DiskIllegal,
    /// A VM's definition names the disk.
    DiskInDefinition,
    /// The disk or template does not exist.
    DiskNotFound,
    /// The catalog has no placement for the disk.
    DiskNowhere,
    /// The domain must be in maintenance for this operation.
    DomainActive,
    /// The domain's metadata on storage is corrupt.
    DomainCorrupt,
    /// The domain was deleted, and its directory is being removed.
    DomainDeleted,
    /// A domain with this name or id already exists.
    DomainExists,
    /// The domain was removed from the catalog as permanently lost.
    DomainForgotten,
    /// A host still renews its lease in the domain's lockspace, or holds the domain's local lock.
    DomainHasLiveHosts,
    /// A drain is emptying the domain, so it gets no new disks.
    DomainDraining,
    /// The domain is in maintenance and accepts no new operations. See also `DOMAIN_MAINTENANCE`.
    DomainInMaintenance,
    /// Disks, attachments, locks or running work still use the domain.
    DomainInUse,
    /// Reconciliation skipped a domain that was being attached or removed when the backup was taken.
    DomainLeftOut,
    /// A host no longer reaches a domain that it had. See also `DOMAIN_UNREACHABLE`.
    DomainLostOnHost,
    /// The status check found less than 10 % of a block domain's volume slots free.
    DomainLowSlots,
    /// The status check found less than 10 % of a domain's file system or extents free.
    DomainLowSpace,
    /// The status check found a domain in maintenance. See also `DOMAIN_IN_MAINTENANCE`.
    DomainMaintenance,
    /// The path exists, but the domain is not there.
    DomainMissing,
    /// The domain's file system has no free inodes, so no disk or snapshot can be created there.
    DomainNoInodes,
    /// The domain still belongs to a pool and must be detached first.
    DomainNotDetached,
    /// The domain does not exist.
    DomainNotFound,
    /// A domain is low on space, and guests can write more to its disks than is free.
    DomainOvercommitted,
    /// The path already contains another domain of this pool. See also `DOMAIN_PATH_TAKEN`.
    DomainPathInUse,
    /// Another domain in the catalog already has this path. See also `DOMAIN_PATH_IN_USE`.
    DomainPathTaken,
    /// The domain cannot be forgotten because a worker can still reach it.
    DomainReached,
    /// The domain was detached and belongs to no pool.
    DomainReleased,
    /// The domain belongs to a pool and cannot be attached.
    DomainTaken,
    /// oVirt's domain is a hosted-engine, ISO or export domain, is not of version 4 or 5, or has an unsupported LVM layout.
    DomainNotSupported,
    /// The domain has too many disks to be detached.
    DomainTooLarge,
    /// The extent maps of a block domain have not been read since a restore from a backup, or since it accepted LUNs.
    DomainUnmapped,
    /// No live worker can access the domain.
    DomainUnreachable,
    /// The server cannot be reached, refuses the request, or does not send the whole file.
    DownloadFailed,
    /// The editor could not be started, or ended with an error.
    EditorFailed,
    /// A member's response lacks the expected result.
    EmptyAnswer,
    /// The file to import is empty.
    EmptyFile,
    /// A member returned the same page token again.
    EndlessPages,
    /// The cluster's epoch changed during reconciliation.
    EpochChanged,
    /// The cluster has an even number of voters, which tolerates no more failures than one voter fewer.
    EvenVoters,
    /// The placement on storage was created by another attempt than the catalog records.
    EvidenceMismatch,
    /// The exported file could not be finalized.
    ExportFailed,
    /// The export would have to start again, but its standard output already has a part of the image.
    ExportInterrupted,
    /// The export with this request id has finished, and its data cannot be sent again.
    ExportIsOver,
    /// The image refers to another file, and the import may not read that file.
    ExternalReference,
    /// The cluster's feature level is too low for the operation, or a member does not support the level.
    FeatureLevel,
    /// The operation needs proof that a host has stopped writing.
    FenceRequired,
    /// The file changed while it was being read.
    FileChanged,
    /// The output file already exists.
    FileExists,
    /// The file does not exist.
    FileNotFound,
    /// The file cannot be read.
    FileNotReadable,
    /// The file cannot be written. See also `CANNOT_WRITE` and `NOT_WRITABLE`.
    FileNotWritable,
    /// Generating the benchmark catalog failed.
    FillFailed,
    /// The cluster lacks a VM's newest UEFI variables or TPM state, because they are too large or unreadable.
    FirmwareNotStored,
    /// Another VM's definition has the same file for its UEFI variables or its TPM state.
    FirmwareShared,
    /// Offline inspection found corruption in the data directory.
    FolderDamaged,
    /// Another process is using the data directory.
    FolderInUse,
    /// The directory must be empty, but contains other files.
    FolderNotEmpty,
    /// The directory of the output file does not exist.
    FolderNotFound,
    /// The data directory cannot be read or written, or is corrupt.
    FolderUnusable,
    /// Another program changed the disk's chain under a VM, so the catalog's chain may lack the guest's writes.
    ForeignChain,
    /// The path contains an oVirt domain that sdm did not create.
    ForeignDomain,
    /// A volume file is corrupt or does not have its recorded format.
    FormatWrong,
    /// The snapshot requires frozen file systems, and the guest did not freeze them.
    FreezeFailed,
    /// The garbage item is on hold.
    GarbageHeld,
    /// The garbage item does not exist, or was already deleted or restored.
    GarbageNotFound,
    /// The audit's grace period exceeds one hour.
    GraceTooLong,
    /// A guest's file systems are still frozen after a snapshot, or may be because its worker is lost.
    GuestFrozen,
    /// A guest is paused. Some operations need it to run.
    GuestPaused,
    /// The guest did not shut down, or did not release a disk, in time.
    GuestUnresponsive,
    /// The data that was read or received does not have the expected hash.
    /// See also `CHECKSUM_MISMATCH` and `HASH_WRONG`.
    HashMismatch,
    /// A check found that a volume's contents differ from its recorded hash.
    /// See also `CHECKSUM_MISMATCH` and `HASH_MISMATCH`.
    HashWrong,
    /// The operation is not possible for a disk that has snapshots.
    HasSnapshots,
    /// No reachable member has the transactions or events of some log entries.
    HistoryGap,
    /// libvirt did not run sdm's hook.
    HookMissing,
    /// The worker of a host that was to be fenced still renews its session.
    HostAlive,
    /// Several hosts have this name, so the command needs an id.
    HostAmbiguous,
    /// Another host or worker uses this worker's host id or sanlock daemon in the domain's lockspace.
    HostIdInUse,
    /// The disk is attached to several hosts, so the request must name one.
    HostNeeded,
    /// This host lacks a part of its setup, which `sdm host check` lists.
    HostNotPrepared,
    /// `--http-listen` is not a loopback address, so TLS is required.
    HttpNeedsTls,
    /// The directory already holds an identity or a CA.
    IdentityExists,
    /// The data directory contains a member's data but no identity file.
    IdentityGone,
    /// The member's identity file is unreadable, corrupt or of an unsupported version.
    IdentityUnusable,
    /// The status check found volumes that are marked illegal.
    IllegalVolumes,
    /// The imported image is empty.
    ImageEmpty,
    /// The source of an import is an archive or another kind of file that sdm cannot import.
    ImageUnsupported,
    /// The file is not an increment that `sdm disk export --since` wrote, or it needs `--onto`.
    IncrementInvalid,
    /// The requested event index is beyond the end of the log.
    IndexInFuture,
    /// The initiator of the request is longer than the limit.
    InitiatorTooLong,
    /// A worker hit an internal error; report it as a bug. See also `DEFECT`.
    Internal,
    /// The command was interrupted by a signal.
    Interrupted,
    /// A worker received an inconsistent work order.
    InvalidOrder,
    /// The cluster does not support merging in place.
    InPlaceUnsupported,
    /// A check found that another process has the volume open for writing.
    InUse,
    /// Probing the domain failed with an I/O error. See also `IO_FAILED`.
    IoError,
    /// A worker's operation failed with an I/O error. See also `IO_ERROR`.
    IoFailed,
    /// The job has ended, or its transaction has no data left to move.
    JobEnded,
    /// No job has this id, transaction or disk.
    JobNotFound,
    /// `--join` names the joining member's own address.
    JoinsItself,
    /// The join token has expired.
    JoinTokenExpired,
    /// The join token was revoked.
    JoinTokenRevoked,
    /// The cluster does not know the join token.
    JoinTokenUnknown,
    /// The join token was already used with another name or key.
    JoinTokenUsed,
    /// The label of the lock session is longer than the limit.
    LabelTooLong,
    /// The change would leave the cluster without a voter.
    LastVoter,
    /// The layout on the LUNs of a block domain differs from the one that the cluster has.
    LayoutWrong,
    /// The connection to the leader broke.
    LeaderLost,
    /// The leader did not answer in time.
    LeaderSilent,
    /// Another host or process holds the sanlock lease.
    LeaseHeld,
    /// libvirt or QEMU refused a call.
    LibvirtRefused,
    /// The host's libvirt is older than the oldest supported version.
    LibvirtTooOld,
    /// libvirt is not installed, is not running, or does not answer.
    LibvirtUnavailable,
    /// A conflicting lock is held, and the request does not wait.
    Locked,
    /// The transaction no longer held its locks when it tried to commit.
    LocksLost,
    /// The status check found a worker that cannot join the sanlock lockspace of a domain that it reaches.
    LockspaceNotJoined,
    /// sanlock cannot use a domain's lockspace or lease file, or the host is no longer in the lockspace.
    LockspaceUnusable,
    /// An operator broke the lock or ended the wait for it.
    LockBroken,
    /// A later request of the same session cancelled the wait for the lock.
    LockGivenUp,
    /// The lock does not exist.
    LockNotFound,
    /// The lock has not been granted yet.
    LockNotHeld,
    /// The lock belongs to another session.
    LockOfAnother,
    /// The lock belongs to a transaction, not to a session.
    LockOfTransaction,
    /// The transaction was aborted because it timed out waiting for its locks. See also `LOCK_WAIT_TIMEOUT`.
    LockWaitOver,
    /// The session's lock request timed out and was not granted. See also `LOCK_WAIT_OVER`.
    LockWaitTimeout,
    /// A disk was detached, but its host could not test whether a process still writes it.
    LocksNotTested,
    /// The member has lost its Raft log and must be replaced.
    LogGone,
    /// The member's Raft log or snapshots are unreadable, corrupt or of an unsupported version.
    LogUnusable,
    /// A path of a block domain leads to a copy of its LUN, which has another WWID. `sdm domain accept` continues with a copy.
    LunCloned,
    /// A label, the header, LVM's metadata or the domain's leases on a LUN are damaged. `sdm domain repair` rewrites them.
    LunDamaged,
    /// The status check found a LUN that takes no new data, because `sdm domain drain` has not finished.
    LunDraining,
    /// The device is mounted, has partitions, is one path of a multipath device, or is used otherwise.
    LunInUse,
    /// The host lacks one of a block domain's LUNs, or its path leads to another device.
    LunMissing,
    /// The device holds a signature or other data, so it was not written.
    LunNotEmpty,
    /// The LUNs of a block domain are older than the catalog, or their records were overwritten.
    LunRestored,
    /// A LUN is smaller than the part of it that its block domain uses.
    LunShrunk,
    /// The path is not a block device or a file, or the LUN is too small, has no WWID or does not fit the other LUNs.
    LunUnsuitable,
    /// The file system of a member's data directory is nearly full. The member stops when it cannot write its log.
    MemberLowSpace,
    /// The request needs the policy that backs up all VMs, and the cluster has none.
    NoBackupPolicy,
    /// The replica has a restore point on hold.
    PointHeld,
    /// The replica has no such restore point.
    PointNotFound,
    /// An audit, a probe or a reading of libvirt was due and has not arrived, so the health is unknown.
    ReadingOverdue,
    /// The status check found a source disk in the domain of its own replica.
    ReplicaBesideSource,
    /// The replica is being synced or removed.
    ReplicaBusy,
    /// The status check found a reader, such as `sdm disk nbd`, that keeps a replica from merging its expired points or deleting its old anchors.
    ReplicaCleanupBlocked,
    /// A file of a replica is damaged or missing, so the points that need it cannot be restored.
    ReplicaDamaged,
    /// A comparison found a difference that the increments had missed. The newest point equals the source, but the source itself may have lost writes.
    ReplicaDiverged,
    /// A replica with this name already exists.
    ReplicaExists,
    /// The status check found that the last scheduled sync of a replica, or its cleanup, failed.
    ReplicaFailed,
    /// A replica leaves out a part of its VM or disks that is not excluded, or cannot examine its VM.
    ReplicaIncomplete,
    /// The status check found a replica whose mirror has not run for two of its intervals.
    ReplicaMirrorOld,
    /// The replica does not exist.
    ReplicaNotFound,
    /// The status check found a replica whose newest point is older than two intervals.
    ReplicaOld,
    /// The disk belongs to a replica, which only a sync changes.
    ReplicaReadOnly,
    /// The status check found held garbage with the points that a repair has dropped before feature level 11.
    ReplicaRepaired,
    /// The disks of a replica are in several domains, because its move has not finished.
    ReplicaSplit,
    /// The LUNs of a domain do not accept a SCSI reservation or a host's key.
    ReservationFailed,
    /// The storage has lost a host's SCSI reservation key.
    ReservationKeyLost,
    /// An NVMe namespace has another key for the host's identifier, perhaps that of a clone of the host.
    ReservationKeyTaken,
    /// The status check found that the SCSI reservation or the keys on a LUN differ from what the cluster expects.
    ReservationWrong,
    /// LVM does not accept the metadata of a block domain's volume group, for example because it is too large.
    LvmRefused,
    /// The worker's host lacks lvm2, or its `lvm` cannot use the LUNs.
    LvmUnavailable,
    /// The service `sdm-mapper` does not run on the host, or cannot create the device of a volume.
    MapperUnavailable,
    /// A placement's ownership mark is missing or does not match the catalog.
    MarkWrong,
    /// A voter cannot reach another voter, although both run.
    MembersDisconnected,
    /// Another membership change is in progress.
    MembershipChanging,
    /// Raft rejected the membership change.
    MembershipRefused,
    /// The member has not yet applied the log entries that it needs to answer, or does not keep up with the leader.
    MemberBehind,
    /// The syncs of a member's disk are so slow that they delay changes and elections. See also `MEMBER_DISK_STALLED`.
    MemberDiskSlow,
    /// A sync of a member's disk does not finish, so the member does not count towards the quorum.
    /// See also `MEMBER_DISK_SLOW`.
    MemberDiskStalled,
    /// A member with this name or address already exists.
    MemberExists,
    /// The member's gRPC server failed, or its Raft settings are invalid.
    MemberFailed,
    /// The member is a witness, which does not stay the leader.
    MemberIsWitness,
    /// The member does not exist.
    MemberNotFound,
    /// The data directory cannot be inspected while its member is running.
    MemberRunning,
    /// The member is shutting down and cannot accept the request. See also `MEMBER_STOPS`.
    MemberStopping,
    /// The member is shutting down, and the watch or wait can continue at another member. See also `MEMBER_STOPPING`.
    MemberStops,
    /// A member does not answer.
    MemberUnreachable,
    /// The status check found a deleted snapshot whose merge in the background has failed.
    MergeFailed,
    /// A merge in place fits only if it frees the older file while it proceeds. A replica's prune then repeats it in that way.
    MergeMustFree,
    /// The merge of a deleted snapshot was aborted because a request needed the disk, or a sync kept an old anchor instead of copying the whole disk. It starts again later.
    MergePostponed,
    /// A volume's oVirt metadata (.meta) file is missing or differs from the catalog.
    MetadataWrong,
    /// rsync or rclone could not be run or has failed, or files of the replica vanished during the transfer.
    MirrorFailed,
    /// libguestfs is not installed, or could not read a file from the backup of a VM.
    FileRestoreFailed,
    /// A host has a `hard` NFS mount of a domain with SANLock, so losing the server can reset the host.
    MountHard,
    /// A host mounts the domain with `nolock` or `local_lock`, so other hosts do not see QEMU's image locks.
    MountLocalLocks,
    /// The host has mounted the domain read-only.
    MountReadOnly,
    /// A host mounts the domain with an option that can lose or corrupt data.
    MountUnsafe,
    /// A snapshot needs an explicit name when `--request-id` is given.
    NameMissing,
    /// The revert would delete newer snapshots, and the request does not allow that.
    NewerSnapshots,
    /// The data or request comes from a newer version of sdm.
    NewerVersion,
    /// The disk has no foreign chain to resolve.
    NoForeignChain,
    /// The operation stopped because the client disconnected.
    NobodyListens,
    /// No operation of the benchmark succeeded.
    NothingDone,
    /// No object has this name or id.
    NothingKnown,
    /// The request specifies no setting to change.
    NothingToSet,
    /// A placement found after a restore cannot be adopted.
    NotAdoptable,
    /// The disk is not attached, or not to this host.
    NotAttached,
    /// The file is not an sdm backup.
    NotABackup,
    /// The session belongs to a worker, not to a client.
    NotAClient,
    /// The domain's path is not a directory.
    NotADirectory,
    /// The path is not a regular file.
    NotAFile,
    /// The process at this address is not a cluster member.
    NotAMember,
    /// The process has not finished joining a cluster.
    NotAMemberYet,
    /// The domain's path is not at or beneath a mount point for storage, and `--local` was not given.
    NotAMountPoint,
    /// The volume is the disk's leaf, not a snapshot.
    NotASnapshot,
    /// The name refers to a disk, not a template.
    NotATemplate,
    /// The member is a learner and cannot become the leader.
    NotAVoter,
    /// The session belongs to a client, not to a worker.
    NotAWorker,
    /// The learner has not caught up with the leader's log.
    NotCaughtUp,
    /// A qcow2 image was not closed cleanly, or closing a session timed out.
    NotClosed,
    /// The answer at the confirmation prompt was not yes, or not the required name. See also `CONFIRMATION_NEEDED`.
    NotConfirmed,
    /// The cluster has not been bootstrapped yet.
    NotFounded,
    /// The garbage item is not in the trash.
    NotInTrash,
    /// The member has not finished joining.
    NotJoined,
    /// The new size is not larger than the disk's current size.
    NotLarger,
    /// The member is not the leader.
    NotLeader,
    /// The path is outside the prefixes that the queried worker may access.
    NotReached,
    /// A merge in place could not change the volume's backing file, and the chain is unchanged.
    NotRebased,
    /// Some domains have not been reconciled since the restore.
    NotReconciled,
    /// The garbage item holds no disk that can be restored.
    NotRestorable,
    /// The cluster was not restored from a backup, so there is nothing to reconcile.
    NotRestored,
    /// The chosen member did not become the leader in time.
    NotTransferred,
    /// The worker cannot write to the domain's path. See also `CANNOT_WRITE` and `FILE_NOT_WRITABLE`.
    NotWritable,
    /// This version of sdm does not support the operation.
    NotYet,
    /// An internal error caused the client to lose an endpoint's response.
    NoAnswer,
    /// The member cannot sign certificates, because it does not have the CA's key.
    NoCaKey,
    /// The operation needs one live worker that can access both domains.
    NoCommonWorker,
    /// The domain has no catalog of its disks because sdm did not detach it.
    NoDomainCatalog,
    /// The VM has no empty CD-ROM drive, or none of that name.
    NoEmptyDrive,
    /// The probe found that the storage cannot reserve blocks, so preallocation writes zeros.
    NoFallocate,
    /// The probe found that the storage has no hard links, which snapshots and linked clones need.
    NoHardLinks,
    /// A worker connected, but sent no hello message in time.
    NoHello,
    /// The probe found that the storage does not report holes, so copies read them.
    NoHoleMap,
    /// The request needs a live worker, and there is none. See also `NO_WORKER`.
    NoLiveWorker,
    /// The probe found that file locks do not work on the storage.
    NoLocks,
    /// The directory is not a member's data directory.
    NoMember,
    /// The data directory is empty, and neither `--bootstrap` nor `--join` was given.
    NoMemberHere,
    /// The demo cannot find a free local port.
    NoPort,
    /// A child process could not be started.
    NoProcess,
    /// The member cannot reach a leader that has a majority of the voters.
    NoQuorum,
    /// The process could not start its async runtime.
    NoRuntime,
    /// An internal error started a transaction that has no work for a worker.
    NoShape,
    /// The domain or file system does not have enough free space.
    NoSpace,
    /// No other voter is reachable and up to date enough to become the leader.
    NoSuccessor,
    /// A process of the demo is not running.
    NoSuchProcess,
    /// There is no trash to purge.
    NoTrash,
    /// The status check found a host whose sanlock daemon runs without a watchdog, so it cannot be fenced automatically.
    NoWatchdog,
    /// No worker is live, or none took a transaction in time. See also `NO_LIVE_WORKER`.
    NoWorker,
    /// No live worker may access the path.
    NoWorkerForPath,
    /// The member was started on an outdated or second copy of its data directory, or a worker or the storage shows entries that the cluster has lost.
    OldCopy,
    /// `--die-with-parent` could not be set up, or the parent process has already exited.
    Orphaned,
    /// The status check found that a domain's last audit reported orphans.
    OrphansFound,
    /// The domain belongs to another cluster or epoch of this pool.
    OtherClustersDomain,
    /// The disk moved to another domain while the lock request was waiting.
    OtherLocks,
    /// The path contains a domain of another sdm pool.
    OtherPoolsDomain,
    /// The file is not a complete OVA of one VM.
    OvaInvalid,
    /// The disk holds oVirt's VM definitions. It cannot be used by a guest or changed.
    OvfStoreDisk,
    /// The request may or may not have been committed; repeat it with the same request id.
    OutcomeUnknown,
    /// The command could not write its output.
    OutputFailed,
    /// Standard output is a terminal, which cannot take a disk image.
    OutputIsTerminal,
    /// The program that read the export from standard output closed the pipe early.
    PipeClosed,
    /// An assignment names a path outside the prefixes that the worker may access.
    OutOfReach,
    /// The owner, group or mode of a file or directory can keep QEMU or workers out.
    OwnershipWrong,
    /// The domain's path does not exist on the worker's host.
    PathMissing,
    /// A disk's directory is missing from storage.
    PlacementMissing,
    /// The move to TLS is unfinished: a member or worker still accepts plain text.
    PlainTextAccepted,
    /// The collection plan has already been applied.
    PlanApplied,
    /// Items of the collection plan have changed, so nothing was deleted.
    PlanChanged,
    /// The collection plan has expired.
    PlanExpired,
    /// The collection plan does not exist.
    PlanNotFound,
    /// A worker's I/O process exited unexpectedly. See also `PROCESS_ENDED`.
    ProcessDied,
    /// A process of the demo exited unexpectedly. See also `PROCESS_DIED`.
    ProcessEnded,
    /// The qcow2 image has a backing file that is not allowed.
    Qcow2BackingFile,
    /// The qcow2 image is marked corrupt, or its tables are inconsistent.
    Qcow2Corrupt,
    /// The qcow2 image uses an external data file, which is not supported.
    Qcow2DataFile,
    /// The qcow2 image was not closed cleanly.
    Qcow2Dirty,
    /// The qcow2 image is encrypted, which is not supported.
    Qcow2Encrypted,
    /// The file is not a valid qcow2 image.
    Qcow2Invalid,
    /// The qcow2 image refers to data beyond the end of the file.
    Qcow2Truncated,
    /// The qcow2 image uses a feature or size that sdm does not support.
    Qcow2Unsupported,
    /// A VM's QEMU has a known fault that can damage data, or its worker is too old to guard against one.
    QemuFault,
    /// The import needs qemu-img, which is not installed on the host that runs the command.
    QemuImgMissing,
    /// QEMU took too long to read a leaf's tables. Its version misses writes meanwhile, so the guest would have to pause for more than 2 s.
    QemuScanTooSlow,
    /// The membership change would leave no majority of reachable voters.
    QuorumWouldBeLost,
    /// The member stopped because of a fatal Raft error.
    RaftFailed,
    /// The export was aborted because no client read its data in time.
    ReaderGone,
    /// The operation requires a reason. See also `REASON_NEEDED`.
    ReasonMissing,
    /// Confirming that a host is down or has stopped writing requires a reason. See also `REASON_MISSING`.
    ReasonNeeded,
    /// The reason is too long.
    ReasonTooLong,
    /// The member ended the reconciliation before it was complete.
    ReconciliationCut,
    /// A check found owner records of a block domain that are missing, damaged, or on extents of another owner.
    RecordWrong,
    /// The member was removed from the cluster.
    RemovedMember,
    /// No worker could rewrite the metadata or the records of a disk.
    RepairFailed,
    /// A member cannot decode the leader's reply.
    ReplyUnreadable,
    /// The request id was not issued by this cluster.
    RequestIdForeign,
    /// The request id was already used for a different request.
    RequestIdReused,
    /// The request id or sequence number is too old for the cluster to remember its result.
    RequestTooOld,
    /// The status check found a host whose reserve for thin disks cannot be refilled.
    ReserveLow,
    /// The transaction was open when the backup was taken, and the restore aborted it.
    Restored,
    /// A copy cannot continue from its checkpoint, or differs when it is read back. Its next attempt starts from the beginning.
    ResumeFailed,
    /// The retention exceeds the maximum.
    RetentionTooLong,
    /// The request would revoke the certificate that authenticates it.
    RevokesItself,
    /// The caller's role does not permit the request.
    RoleDenied,
    /// A gRPC call failed with a status that carries no sdm reason code.
    RpcFailed,
    /// A member cannot be replaced with itself.
    SameMember,
    /// The host's sanlock daemon is not running, does not respond, or refuses the worker.
    SanlockUnavailable,
    /// A disk of the VM has changed since its memory was saved.
    SavedStateStale,
    /// Another cluster expects one of its members at this member's address.
    SecondCluster,
    /// A member without a secret can listen only on a loopback address. See also `SECRET_REQUIRED`.
    SecretNeeded,
    /// `--listen` is not a loopback address, so a secret is required. See also `SECRET_NEEDED`.
    SecretRequired,
    /// The worker's gRPC server could not start, or failed.
    ServerFailed,
    /// The session has expired or was closed.
    SessionExpired,
    /// The session is no longer being renewed, so its locks cannot be relied on.
    SessionLost,
    /// Releasing a session's lock requires the id of that session.
    SessionNotNamed,
    /// The cluster has no setting with this key.
    SettingNotFound,
    /// The new value of a setting conflicts with another setting.
    SettingsConflict,
    /// The operation would change a volume that other disks share. See also `VOLUME_SHARED`.
    SharedVolume,
    /// The cluster has a single voter and tolerates no failure.
    SingleVoter,
    /// The worker was asked for a size that is zero or too large. See also `BAD_SIZE`.
    SizeInvalid,
    /// The size of the data differs from the announced or recorded size. See also `SIZE_WRONG` and `WRONG_SIZE`.
    SizeMismatch,
    /// The size exceeds the maximum disk size.
    SizeTooLarge,
    /// The resize request gives both a new size and an increment.
    SizeTwice,
    /// The size is not a multiple of the sector size.
    SizeUnaligned,
    /// A check found that a volume's size differs from the catalog. See also `WRONG_SIZE` and `SIZE_MISMATCH`.
    SizeWrong,
    /// The size is zero or missing.
    SizeZero,
    /// The transfer of a Raft snapshot between members was interrupted or corrupted.
    SnapshotBroken,
    /// The disk already has a snapshot with this name.
    SnapshotExists,
    /// The disk has no such snapshot.
    SnapshotNotFound,
    /// A member could not store a Raft snapshot that it received.
    SnapshotNotStored,
    /// The member is already receiving a Raft snapshot.
    SnapshotUnderWay,
    /// The NBD socket cannot be created or used.
    SocketUnusable,
    /// The import was aborted because no client sent data in time.
    SourceGone,
    /// The source worker of a copy was ordered to stop sending.
    SourceStopped,
    /// The worker cannot read from the source worker of a copy.
    SourceUnreachable,
    /// The status check found garbage in a block domain that is kept because a host may still use its extents.
    SpaceBlocked,
    /// The directory that mirrors copy lacks a file of a replica. The data is intact.
    StableNameMissing,
    /// The VM's definition names a volume, format or domain that is not the disk's current one.
    StaleDefinition,
    /// The request changes the cluster or waits for a change, so it cannot use a stale read.
    StaleNotAllowed,
    /// An attempt made no progress for too long, so the worker stopped it.
    Stalled,
    /// The replicated state differs between members.
    StateDiverged,
    /// The worker stopped the operation before it finished.
    Stopped,
    /// The worker's user may not access a file or directory, or cannot give new files the domain's ownership.
    StorageAccessDenied,
    /// I/O on the domain did not complete in time.
    StorageHangs,
    /// The file system lacks a feature that the operation needs.
    StorageUnsupported,
    /// The probe found that the storage is in memory.
    StorageVolatile,
    /// The messages of a data stream are out of order, overlapping or too large.
    StreamInvalid,
    /// The transfer has to restart, but its source cannot be read again.
    StreamLost,
    /// The worker is too old to import a stream of unknown length.
    StreamUnsupported,
    /// The cluster was restored from a backup and refuses changes until it is reconciled and released.
    Suspended,
    /// The task does not wait for the import of this disk.
    TaskExpectsNoData,
    /// Linked clones still use the template.
    TemplateInUse,
    /// Templates are read-only.
    TemplateReadOnly,
    /// The worker has no running attempt with this transfer ticket.
    TicketUnknown,
    /// The command timed out, and the operation may still complete. See also `TIMEOUT`.
    TimedOut,
    /// A worker's probe of a storage domain did not finish in time. See also `TIMED_OUT`.
    Timeout,
    /// A TLS handshake or a cryptographic operation failed for a reason that has no code of its own.
    TlsFailed,
    /// The server runs without TLS.
    TlsNotEnabled,
    /// The server, or this request, requires TLS, but the client used plain text.
    TlsRequired,
    /// The lock that the request runs under does not cover all the resources it needs.
    TokenDoesNotCover,
    /// Another transaction is already running under this lock.
    TokenInUse,
    /// The lock that the request runs under is no longer held.
    TokenStale,
    /// The cluster has reached its limit of attachments.
    TooManyAttachments,
    /// The member is already writing the maximum number of backups.
    TooManyBackups,
    /// A message on the lock stream contains too many calls.
    TooManyCalls,
    /// A limit on certificates or join tokens is reached.
    TooManyCertificates,
    /// The volume is shared by too many disks for this operation.
    TooManyClones,
    /// The reconcile request names too many clusters.
    TooManyClusters,
    /// The cluster has reached its limit of disks, or the request names too many.
    TooManyDisks,
    /// The cluster has reached its limit of domains.
    TooManyDomains,
    /// The cluster has reached its limit of forgotten domains.
    TooManyForgotten,
    /// A disk would have too many labels, or a label filter has too many conditions.
    TooManyLabels,
    /// The lock table is full.
    TooManyLocks,
    /// The cluster has reached its limit of members.
    TooManyMembers,
    /// The limit on replicas is reached.
    TooManyReplicas,
    /// The cluster has reached its limit of sessions, or a keepalive names too many.
    TooManySessions,
    /// The cluster has reached its limit of open transactions.
    TooManyTransactions,
    /// The cluster has the maximum number of VM definitions.
    TooManyVms,
    /// A reconciliation command names too many volumes.
    TooManyVolumes,
    /// The cluster has reached its limit of workers.
    TooManyWorkers,
    /// The command line tool found no transaction with this id. See also `TXN_NOT_FOUND`.
    TransactionNotFound,
    /// A transaction is still running under the lock.
    TransactionUnderLock,
    /// Another stream is already using this transfer ticket.
    TransferBusy,
    /// The transferred data failed verification.
    TransferDamaged,
    /// Reading or writing the local file of a transfer failed.
    TransferFailed,
    /// The transfer's attempt was stopped.
    TransferInterrupted,
    /// The trash contains no such disk.
    TrashNotFound,
    /// The request met a transient condition and can be repeated.
    TryAgain,
    /// The transaction has already committed and cannot be aborted.
    TxnCommitted,
    /// The transaction is making its final catalog changes and cannot be aborted.
    TxnEnding,
    /// A transaction is waiting for proof that a lost worker has stopped writing.
    TxnFencing,
    /// The transaction has already finished.
    TxnFinal,
    /// The merge in place has passed the point at which it can be aborted.
    TxnGoesForward,
    /// The transaction does not exist, or finished too long ago. See also `TRANSACTION_NOT_FOUND`.
    TxnNotFound,
    /// The transaction is not waiting for a retry, or has not finished yet.
    TxnRunning,
    /// The transaction is waiting for locks, not for a retry.
    TxnWaitsForLocks,
    /// No endpoint can serve the request.
    Unavailable,
    /// The domain contains an unexpected entry, such as a symbolic link, a device or an unknown name.
    UnexpectedEntry,
    /// A worker's I/O process returned the wrong type of result.
    UnexpectedOutcome,
    /// The state machine returned the wrong type of reply.
    UnexpectedReply,
    /// A certificate was issued by a CA that is not trusted.
    UnknownCa,
    /// The member does not support a call on the lock stream.
    UnknownCall,
    /// A check found a file or directory that the catalog does not know.
    UnknownName,
    /// The connection failed or broke, or no member answered.
    Unreachable,
    /// The worker could not read a file, for lack of permission or because the storage failed. The data may be intact.
    Unreadable,
    /// The command line is invalid.
    Usage,
    /// libvirt's own VM must not start, because `sdm vm adopt` has copied it into the cluster.
    VmAdopted,
    /// A running VM no longer has one of its disks, because its guest has ejected it or libvirt has lost its record of it.
    VmDiskMissing,
    /// Another VM is defined with this name or UUID.
    VmExists,
    /// A VM died with its host, and has been neither started nor acknowledged since.
    VmInterrupted,
    /// The VM is migrating between two hosts.
    VmMigrating,
    /// The cluster has no definition of a VM with this name or UUID.
    VmNotDefined,
    /// No running VM has this name or UUID.
    VmNotRunning,
    /// The VM already runs, or a running VM uses the disk.
    VmRunning,
    /// A VM may still run on a lost host, so it cannot start elsewhere until that host is fenced.
    VmUnfenced,
    /// The host has no running worker with the option `vms`.
    VmsDisabled,
    /// The status check found a VM that the policy for all VMs does not back up, although it has not opted out.
    VmNotBackedUp,
    /// The status check found VMs of which no replica has a complete, sound point. It is a notice, and does not affect health.
    VmsWithoutBackup,
    /// The deleted disk cannot be restored because a volume that it shares has changed.
    VolumeChanged,
    /// A reading has found a volume damaged or missing, or suspects that. A revert to that volume is refused.
    VolumeDamaged,
    /// Another process, such as QEMU, has the volume or file open.
    VolumeInUse,
    /// A volume is missing from storage or from the catalog.
    VolumeMissing,
    /// The volume does not exist.
    VolumeNotFound,
    /// Another placement also has the volume, so it must not be changed in place. See also `SHARED_VOLUME`.
    VolumeShared,
    /// The volume has not been compared with its checksum since its LUNs were accepted or repaired.
    VolumeUnconfirmed,
    /// No disk uses the volume.
    VolumeUnused,
    /// The purge request must give either ids or `all`.
    WhatToPurge,
    /// The worker is already inspecting the maximum number of domains.
    WorkerBusy,
    /// Two hosts use one worker's identity, or a worker started at a new address while its old host may still write.
    WorkerCloned,
    /// The worker is drained and accepts no new work.
    WorkerDraining,
    /// The worker's connection to the member broke.
    WorkerGone,
    /// Attempts, transactions or attachments still refer to the worker.
    WorkerInUse,
    /// The operation is not allowed while the worker is live.
    WorkerLive,
    /// The worker has lost its session.
    WorkerLost,
    /// Another live worker has this name.
    WorkerNameInUse,
    /// The worker does not exist.
    WorkerNotFound,
    /// A task's import lacks a worker that may be restarting. Nothing has changed, and the request can be repeated.
    WorkerRestarting,
    /// The worker runs a release that does not support the operation.
    WorkerTooOld,
    /// A member cannot connect to the worker.
    WorkerUnreachable,
    /// A disk differs from the leaf that QEMU committed into it, so it may lack writes that its guest had made.
    WritesLost,
    /// The disk was written or resized after the increment's base.
    WrittenSinceBase,
    /// The increment's base is not the disk's newest snapshot, or `--since` names no earlier snapshot.
    WrongBase,
    /// The caller and the server belong to different clusters.
    WrongCluster,
    /// The caller and the server are in different epochs of the cluster.
    WrongEpoch,
    /// The call reached, or came from, a different member or worker than expected.
    WrongPeer,
    /// The caller uses a name that its certificate or join token does not allow, or acts on an object of another identity.
    WrongPrincipal,
    /// A server's certificate does not have the role of a member or worker that is needed there.
    WrongRole,
    /// The session is not the worker's most recent one.
    WrongSession,
    /// A worker reported a volume with a different size than requested. See also `SIZE_WRONG` and `SIZE_MISMATCH`.
    WrongSize,
    /// A worker reported different volumes than requested.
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
