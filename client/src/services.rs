//! Constructors for the generated gRPC clients that raise tonic's response size limit to sdm's.

use crate::Link;
use sdm_proto::limits::RESPONSE_BYTES_MAX;
use sdm_proto::wire::v1;

macro_rules! services {
    ($($name:ident: $module:ident::$client:ident,)*) => {$(
        #[doc = concat!("Creates the `", stringify!($client), "` for a link.")]
        #[must_use]
        pub fn $name(link: Link) -> v1::$module::$client<Link> {
            v1::$module::$client::new(link).max_decoding_message_size(RESPONSE_BYTES_MAX)
        }
    )*};
}

services! {
    attachments: attachment_service_client::AttachmentServiceClient,
    backups: backup_service_client::BackupServiceClient,
    certificates: certificate_service_client::CertificateServiceClient,
    cluster: cluster_service_client::ClusterServiceClient,
    disks: disk_service_client::DiskServiceClient,
    domains: domain_service_client::DomainServiceClient,
    events: event_service_client::EventServiceClient,
    explain: explain_service_client::ExplainServiceClient,
    garbage: gc_service_client::GcServiceClient,
    jobs: job_service_client::JobServiceClient,
    locks: lock_service_client::LockServiceClient,
    replicas: replica_service_client::ReplicaServiceClient,
    settings: settings_service_client::SettingsServiceClient,
    snapshots: snapshot_service_client::SnapshotServiceClient,
    templates: template_service_client::TemplateServiceClient,
    transactions: transaction_service_client::TransactionServiceClient,
    transfers: transfer_service_client::TransferServiceClient,
    vms: vm_service_client::VmServiceClient,
    volumes: volume_service_client::VolumeServiceClient,
    workers: worker_service_client::WorkerServiceClient,
}
