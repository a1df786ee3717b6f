//! Starts the operations of several steps, which the cluster runs as tasks, and serves those that need a client's data.
//!
//! Give each request a header from [`Cluster::new_header`]. Each method returns when the task is recorded, and
//! [`crate::wait_for_outcome`] waits for its end.

use crate::Cluster;
use crate::Error;
use crate::services;
use crate::transaction::TransactionEvent;
use crate::transaction::TransactionWatch;
use crate::transaction::outcome_of;
use sdm_proto::wire::v1;
use std::time::Duration;

/// A third of the shortest `peer_timeout`.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

macro_rules! operations {
    ($($(#[$doc:meta])* $service:ident.$method:ident($request:ident) -> $response:ident;)*) => {
        impl Cluster {$(
            $(#[$doc])*
            pub async fn $method(&self, request: &v1::$request) -> Result<v1::$response, Error> {
                self.call(async |link| services::$service(link).$method(request.clone()).await).await
            }
        )*}
    };
}

operations! {
    /// Creates a VM from an image or for an installer. Send their data when [`await_upload`] asks for it.
    vms.create_vm(CreateVmRequest) -> CreateVmResponse;
    /// Clones a VM.
    vms.clone_vm(CloneVmRequest) -> CloneVmResponse;
    /// Creates a VM from images. Send their data when [`await_upload`] asks for it.
    vms.import_vm(ImportVmRequest) -> ImportVmResponse;
    /// Moves the disks of a VM.
    vms.move_vm(MoveVmRequest) -> MoveVmResponse;
    /// Deletes a snapshot from the disks of a VM.
    vms.delete_vm_snapshot(DeleteVmSnapshotRequest) -> DeleteVmSnapshotResponse;
    /// Reverts a VM, and powers it off first if the request says so.
    vms.revert_vm(RevertVmRequest) -> RevertVmResponse;
    /// Restores a point of a replica.
    replicas.restore_replica(RestoreReplicaRequest) -> RestoreReplicaResponse;
    /// Makes a replica's disks ordinary disks, and defines their VM if the request says so.
    replicas.promote_replica(PromoteReplicaRequest) -> PromoteReplicaResponse;
    /// Empties a domain or one of its LUNs.
    domains.drain_domain(DrainDomainRequest) -> DrainDomainResponse;
    /// Accepts changed LUNs, and reads their disks if the request says so.
    domains.accept_luns(AcceptLunsRequest) -> AcceptLunsResponse;
}

/// Waits until the task needs the data of a disk, and returns its state with `upload` set. Returns `None` if it needs no
/// more data, and an error if it has failed. `after_revision` is the revision of the last import's outcome, or 0.
pub async fn await_upload(cluster: &Cluster, id: &str, after_revision: u64) -> Result<Option<v1::Task>, Error> {
    let mut watch = TransactionWatch::new(cluster, id);
    loop {
        let TransactionEvent::Update(update) = watch.next().await? else { continue };
        let Some(txn) = update.transaction.filter(|txn| txn.revision >= after_revision) else { continue };
        if let Some(outcome) = outcome_of(&txn) {
            return outcome.map(|()| None);
        }
        let task = txn.task.unwrap_or_default();
        if task.uploads_left == 0 {
            return Ok(None);
        }
        if task.upload.is_some() {
            return Ok(Some(task));
        }
    }
}

/// Keeps a task from timing out while it waits for this client's data. Run it beside the work that prepares the data.
pub async fn renew_task(cluster: &Cluster, id: &str) -> ! {
    let request = v1::RenewTaskRequest { id: id.to_owned() };
    loop {
        // The next upload reports a cluster that stays unreachable.
        _ = cluster.call(async |link| services::transactions(link).renew_task(request.clone()).await).await;
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}
