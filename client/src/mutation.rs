//! What all mutations share: a request id and an initiator in the header, and a transaction in the response.

use crate::Error;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;

/// Returns a random request id without contacting the cluster. The cluster remembers such an id for a limited time, so
/// use it only for prompt retries; `IssueRequestId` returns ids that are refused once they are too old.
#[must_use]
pub fn new_request_id() -> String {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().hyphenated().to_string()
}

/// Returns `user@host:pid`, the name of this process in the audit log and in lock listings.
#[must_use]
pub fn initiator() -> String {
    let user = std::env::var("USER").unwrap_or_else(|_| format!("uid{}", rustix::process::getuid().as_raw()));
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{user}@{host}:{}", std::process::id())
}

/// The response to a mutation: a transaction, or the plan of a dry run.
pub trait MutationResponse {
    /// Returns the transaction and the plan. A valid response has exactly one of them.
    fn into_parts(self) -> (Option<v1::Transaction>, Option<v1::DryRun>);
}

/// Returns the transaction of a mutation that was not a dry run.
pub fn transaction_in(response: impl MutationResponse) -> Result<v1::Transaction, Error> {
    response.into_parts().0.ok_or_else(no_transaction)
}

pub(crate) fn no_transaction() -> Error {
    Error::protocol(Reason::EmptyAnswer, "the member's response contains no transaction")
}

macro_rules! mutation_responses {
    ($($response:ident)*) => {$(
        impl MutationResponse for v1::$response {
            fn into_parts(self) -> (Option<v1::Transaction>, Option<v1::DryRun>) {
                (self.transaction, self.plan)
            }
        }
    )*};
}

mutation_responses! {
    AcceptVolumeResponse ActivateDomainResponse ApplyCollectionPlanResponse AttachDiskResponse AttachDomainResponse
    ChangeSettingResponse
    CloneDiskResponse ConfirmWorkerDownResponse ConvertDiskResponse CopyDiskResponse CreateDiskResponse
    CreateDomainResponse CreateSnapshotResponse DeleteDiskResponse DeleteDomainResponse DeleteSnapshotResponse
    DeleteTemplateResponse DescribeDiskResponse DetachDiskResponse DetachDomainResponse DrainWorkerResponse
    ExportDiskResponse FlattenDiskResponse ForgetDomainResponse HoldGarbageResponse ImportDiskResponse
    MaintainDomainResponse MakeTemplateResponse MoveDiskResponse PlanCollectionResponse PurgeTrashResponse
    RemoveWorkerResponse RenameDiskResponse RenameDomainResponse RepairProjectionResponse ResizeDiskResponse
    ResolveDiskResponse
    RestoreTrashResponse RevertSnapshotResponse SetDomainResponse SetVolumeLegalityResponse UndrainWorkerResponse
    UnholdGarbageResponse
    CreateBlockDomainResponse DisableSanlockResponse EnableSanlockResponse ExtendDomainResponse SetFencingResponse
    DiscardDomainResponse RepairDomainResponse DrainLunResponse ReduceDomainResponse AcceptLunsResponse
    AttachVmDiskResponse DetachVmDiskResponse SnapshotVmResponse StopVmResponse
    DefineVmResponse UndefineVmResponse ResumeVmResponse RevertVmResponse
    EditVmResponse RenameVmResponse DeleteVmResponse AcknowledgeVmResponse
    LabelDiskResponse LimitDomainResponse LimitJobResponse LimitWorkerResponse PauseJobResponse ResumeJobResponse
    CreateReplicaResponse SetReplicaResponse SyncReplicaResponse PromoteReplicaResponse DeleteReplicaResponse
    SetBackupPolicyResponse RecordMirrorResponse
    CloneVmResponse ImportVmResponse MoveVmResponse DeleteVmSnapshotResponse RestoreReplicaResponse DrainDomainResponse
    CreateVmResponse SetVmResponse RebootVmResponse
}
