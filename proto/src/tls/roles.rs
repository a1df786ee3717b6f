//! The roles that may call each RPC. An RPC that is missing here is denied to all.

use super::Role;
use std::collections::HashMap;
use std::sync::LazyLock;

const EVERYONE: &[Role] = &Role::ALL;
const MEMBERS: &[Role] = &[Role::Member];
const WORKERS: &[Role] = &[Role::Worker];
const ADMINS: &[Role] = &[Role::Admin];
const OPERATORS: &[Role] = &[Role::Operator, Role::Admin];

/// The roles that may read the cluster's state. A member holds a copy of it anyway.
pub const VIEWERS: &[Role] = &[Role::Viewer, Role::Operator, Role::Admin, Role::Member];

/// The only RPC that needs no certificate. A join token authenticates it.
pub(super) const ENROLL: &str = "/sdm.v1.CertificateService/Enroll";

/// Service, roles and methods.
const TABLE: &[(&str, &[Role], &[&str])] = &[
    ("grpc.health.v1.Health", EVERYONE, &["Check", "List", "Watch"]),
    ("grpc.reflection.v1.ServerReflection", EVERYONE, &["ServerReflectionInfo"]),
    ("grpc.reflection.v1alpha.ServerReflection", EVERYONE, &["ServerReflectionInfo"]),
    ("sdm.internal.v1.MemberService", MEMBERS, &["Forward", "ForwardStream", "ReadIndex", "KeepAlive", "Ping"]),
    ("sdm.internal.v1.MemberService", MEMBERS, &["Join", "Admit", "ChangeMembership", "CheckIn"]),
    ("sdm.internal.v1.MemberService", MEMBERS, &["SearchArchive", "FetchArchive"]),
    ("sdm.internal.v1.RaftService", MEMBERS, &["Append", "StreamAppend", "Vote", "PreVote"]),
    ("sdm.internal.v1.RaftService", MEMBERS, &["InstallSnapshot", "TransferLeader"]),
    (
        "sdm.internal.v1.WorkerDataService",
        MEMBERS,
        &["GetProgress", "InspectDomain", "AdoptDomain", "GetGuestAddresses"],
    ),
    ("sdm.internal.v1.WorkerDataService", MEMBERS, &["CheckPlacements", "MeasureLeaves", "ScanRecords", "QueryLuns"]),
    ("sdm.internal.v1.WorkerDataService", WORKERS, &["Pull"]),
    ("sdm.internal.v1.WorkerGatewayService", WORKERS, &["OpenSession"]),
    ("sdm.v1.AttachmentService", VIEWERS, &["ListAttachments"]),
    ("sdm.v1.AttachmentService", OPERATORS, &["AttachDisk", "DetachDisk"]),
    ("sdm.v1.BackupService", ADMINS, &["CreateBackup", "Reconcile", "ReleaseSuspension"]),
    ("sdm.v1.CertificateService", EVERYONE, &["Enroll", "RenewCertificate"]),
    ("sdm.v1.CertificateService", VIEWERS, &["ListCertificates"]),
    ("sdm.v1.CertificateService", ADMINS, &["IssueCertificate", "RevokeCertificate"]),
    ("sdm.v1.CertificateService", ADMINS, &["CreateJoinToken", "ListJoinTokens", "RevokeJoinToken"]),
    ("sdm.v1.ClusterService", VIEWERS, &["GetStatus", "ListMembers", "IssueRequestId"]),
    ("sdm.v1.ClusterService", ADMINS, &["AddMember", "PromoteMember", "RemoveMember"]),
    ("sdm.v1.ClusterService", ADMINS, &["ReplaceMember", "TransferLeader"]),
    ("sdm.v1.DiskService", VIEWERS, &["GetDisk", "ListDisks"]),
    ("sdm.v1.DiskService", OPERATORS, &["CreateDisk", "ImportDisk", "ExportDisk", "MoveDisk", "DeleteDisk"]),
    ("sdm.v1.DiskService", OPERATORS, &["RenameDisk", "DescribeDisk", "ResizeDisk", "CopyDisk", "CloneDisk"]),
    ("sdm.v1.DiskService", OPERATORS, &["ConvertDisk", "FlattenDisk", "VerifyDisk", "LabelDisk", "ResolveDisk"]),
    ("sdm.v1.DomainService", VIEWERS, &["GetDomain", "ListDomains"]),
    ("sdm.v1.DomainService", OPERATORS, &["CheckDomain", "DrainDomain"]),
    ("sdm.v1.DomainService", ADMINS, &["CreateDomain", "SetDomain", "LimitDomain", "MaintainDomain"]),
    ("sdm.v1.DomainService", ADMINS, &["ActivateDomain", "RenameDomain", "DetachDomain", "DeleteDomain"]),
    ("sdm.v1.DomainService", ADMINS, &["ForgetDomain", "AttachDomain", "SurveyDomain", "SetFencing"]),
    ("sdm.v1.DomainService", ADMINS, &["RepairDomain", "DiscardDomain", "DrainLun", "ReduceDomain"]),
    ("sdm.v1.DomainService", ADMINS, &["AcceptLuns", "SurveyLuns"]),
    ("sdm.v1.DomainService", ADMINS, &["EnableSanlock", "DisableSanlock", "CreateBlockDomain", "ExtendDomain"]),
    ("sdm.v1.EventService", VIEWERS, &["WatchEvents"]),
    ("sdm.v1.ExplainService", VIEWERS, &["Explain"]),
    ("sdm.v1.GcService", VIEWERS, &["ListGarbage", "GetGarbage", "GetGarbageStatus", "GetCollectionPlan"]),
    ("sdm.v1.GcService", OPERATORS, &["RunCollection", "RestoreTrash", "HoldGarbage", "PlanCollection"]),
    ("sdm.v1.GcService", ADMINS, &["PurgeTrash", "UnholdGarbage", "ApplyCollectionPlan", "AuditDomain"]),
    ("sdm.v1.JobService", VIEWERS, &["ListJobs", "GetJob"]),
    ("sdm.v1.JobService", OPERATORS, &["PauseJob", "ResumeJob", "LimitJob"]),
    ("sdm.v1.LockService", VIEWERS, &["ListLocks", "GetLock", "WatchLock"]),
    ("sdm.v1.LockService", OPERATORS, &["OpenSession", "KeepAlive", "CloseSession"]),
    ("sdm.v1.LockService", OPERATORS, &["Acquire", "Release", "Lock", "ReleaseLockOf"]),
    ("sdm.v1.LockService", ADMINS, &["BreakLock"]),
    ("sdm.v1.ReplicaService", VIEWERS, &["GetReplica", "ListReplicas", "GetVmBackups"]),
    ("sdm.v1.ReplicaService", OPERATORS, &["CreateReplica", "SyncReplica", "RestoreReplica", "RecordMirror"]),
    (
        "sdm.v1.ReplicaService",
        ADMINS,
        &["SetReplica", "PromoteReplica", "DeleteReplica", "GetReplicaVm", "SetBackupPolicy"],
    ),
    ("sdm.v1.SettingsService", VIEWERS, &["ListSettings"]),
    ("sdm.v1.SettingsService", ADMINS, &["ChangeSetting"]),
    ("sdm.v1.SnapshotService", VIEWERS, &["GetSnapshot", "ListSnapshots"]),
    ("sdm.v1.SnapshotService", OPERATORS, &["CreateSnapshot", "DeleteSnapshot", "RevertSnapshot"]),
    ("sdm.v1.TemplateService", VIEWERS, &["GetTemplate", "ListTemplates"]),
    ("sdm.v1.TemplateService", OPERATORS, &["MakeTemplate", "DeleteTemplate"]),
    ("sdm.v1.TransactionService", VIEWERS, &["GetTransaction", "ListTransactions", "WatchTransaction"]),
    ("sdm.v1.TransactionService", OPERATORS, &["AbortTransaction", "RetryTransaction", "BeginNoop", "RenewTask"]),
    ("sdm.v1.TransferService", OPERATORS, &["Upload", "GetUploadOffset", "Download", "Read", "GetTransferFeatures"]),
    ("sdm.v1.VmService", VIEWERS, &["ListVms", "GetVm", "GetVmDisks"]),
    ("sdm.v1.VmService", OPERATORS, &["StopVm", "RebootVm", "AttachVmDisk", "DetachVmDisk", "SnapshotVm"]),
    ("sdm.v1.VmService", OPERATORS, &["ResumeVm", "RevertVm", "AcknowledgeVm", "MoveVm", "DeleteVmSnapshot"]),
    // A definition may have secrets. Commands on a member's host use its identity to start VMs.
    ("sdm.v1.VmService", &[Role::Operator, Role::Admin, Role::Member], &["GetVmDefinition"]),
    // A definition can give a guest any file of its host.
    ("sdm.v1.VmService", ADMINS, &["DefineVm", "UndefineVm", "EditVm", "RenameVm", "DeleteVm", "CloneVm", "ImportVm"]),
    ("sdm.v1.VmService", ADMINS, &["CreateVm", "SetVm"]),
    ("sdm.v1.VolumeService", VIEWERS, &["GetVolume"]),
    ("sdm.v1.VolumeService", ADMINS, &["SetVolumeLegality", "AcceptVolume", "RepairProjection"]),
    (
        "sdm.v1.WorkerService",
        &[Role::Viewer, Role::Operator, Role::Admin, Role::Member, Role::Fence],
        &["GetWorker", "ListWorkers"],
    ),
    ("sdm.v1.WorkerService", OPERATORS, &["DrainWorker", "UndrainWorker", "LimitWorker"]),
    ("sdm.v1.WorkerService", ADMINS, &["RemoveWorker"]),
    ("sdm.v1.WorkerService", &[Role::Admin, Role::Fence], &["ConfirmWorkerDown"]),
];

static BY_PATH: LazyLock<HashMap<String, &[Role]>> = LazyLock::new(|| {
    let rows = TABLE.iter().flat_map(|&(service, roles, methods)| {
        methods.iter().map(move |method| (format!("/{service}/{method}"), roles))
    });
    rows.collect()
});

/// The roles that may call the RPC at `/package.Service/Method`.
#[must_use]
pub fn roles_of(path: &str) -> &'static [Role] {
    BY_PATH.get(path).copied().unwrap_or_default()
}
