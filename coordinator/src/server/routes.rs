//! Registers the gRPC services with their guards. Public services require the secret or a certificate; internal ones
//! also check the cluster, the epoch and the addressee.

use super::peer_auth::PeerAuth;
use crate::consensus::core::Core;
use crate::gateway::WorkerGateway;
use crate::raft::RaftServer;
use crate::services::attachment::AttachmentApi;
use crate::services::backup::api::BackupApi;
use crate::services::certificate::CertificateApi;
use crate::services::cluster::api::ClusterApi;
use crate::services::disk::DiskApi;
use crate::services::domain::api::DomainApi;
use crate::services::event::EventApi;
use crate::services::explain::ExplainApi;
use crate::services::gc::api::GcApi;
use crate::services::job::JobApi;
use crate::services::lock::LockApi;
use crate::services::member::MemberApi;
use crate::services::settings::SettingsApi;
use crate::services::snapshot::SnapshotApi;
use crate::services::template::TemplateApi;
use crate::services::transaction::api::TransactionApi;
use crate::services::vm::VmApi;
use crate::services::volume::api::VolumeApi;
use crate::services::worker::WorkerApi;
use sdm_proto::auth::Guard;
use sdm_proto::limits::MESSAGE_BYTES_MAX;
use sdm_proto::reflection;
use sdm_proto::wire::internal::v1::member_service_server::MemberServiceServer;
use sdm_proto::wire::internal::v1::raft_service_server::RaftServiceServer;
use sdm_proto::wire::internal::v1::worker_gateway_service_server::WorkerGatewayServiceServer;
use sdm_proto::wire::v1::attachment_service_server::AttachmentServiceServer;
use sdm_proto::wire::v1::backup_service_server::BackupServiceServer;
use sdm_proto::wire::v1::certificate_service_server::CertificateServiceServer;
use sdm_proto::wire::v1::cluster_service_server::ClusterServiceServer;
use sdm_proto::wire::v1::disk_service_server::DiskServiceServer;
use sdm_proto::wire::v1::domain_service_server::DomainServiceServer;
use sdm_proto::wire::v1::event_service_server::EventServiceServer;
use sdm_proto::wire::v1::explain_service_server::ExplainServiceServer;
use sdm_proto::wire::v1::gc_service_server::GcServiceServer;
use sdm_proto::wire::v1::job_service_server::JobServiceServer;
use sdm_proto::wire::v1::lock_service_server::LockServiceServer;
use sdm_proto::wire::v1::settings_service_server::SettingsServiceServer;
use sdm_proto::wire::v1::snapshot_service_server::SnapshotServiceServer;
use sdm_proto::wire::v1::template_service_server::TemplateServiceServer;
use sdm_proto::wire::v1::transaction_service_server::TransactionServiceServer;
use sdm_proto::wire::v1::vm_service_server::VmServiceServer;
use sdm_proto::wire::v1::volume_service_server::VolumeServiceServer;
use sdm_proto::wire::v1::worker_service_server::WorkerServiceServer;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic_health::server::HealthReporter;
use tonic_health::server::HealthService;

/// The largest request of a service that callers without a certificate can reach.
const ANONYMOUS_BYTES_MAX: usize = 128 << 10;

/// Adds a service to the routes, with a guard and message size limits.
macro_rules! guarded {
    ($server:ident, $service:expr, $guard:expr) => {{
        let server = $server::new($service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        InterceptedService::new(server, $guard.clone())
    }};
}

/// The health and reflection services, which are available at every stage.
pub(crate) fn standard(health: &HealthReporter) -> Routes {
    let health =
        tonic_health::pb::health_server::HealthServer::new(HealthService::from_health_reporter(health.clone()));
    reflection::MEMBER.reflection.clone().add_service(health)
}

pub(crate) fn all(core: &Core, health: &HealthReporter) -> Routes {
    let public = Guard::of_member(core.secret().clone(), core.identity().clone());
    let internal = Guard::internal(core.secret().clone(), core.identity().clone());
    let newcomers = Guard::with_newcomers(core.secret().clone(), core.identity().clone());
    let internal = PeerAuth::new(internal, core);
    let members = PeerAuth::new(newcomers.clone(), core);
    let raft = RaftServer::new(core.clone());
    let certificates =
        CertificateServiceServer::new(CertificateApi::new(core.clone())).max_decoding_message_size(ANONYMOUS_BYTES_MAX);
    standard(health)
        .add_service(guarded!(RaftServiceServer, raft, internal))
        .add_service(guarded!(MemberServiceServer, MemberApi::new(core.clone()), members))
        .add_service(guarded!(WorkerGatewayServiceServer, WorkerGateway::new(core.clone()), newcomers))
        .add_service(guarded!(ClusterServiceServer, ClusterApi::new(core.clone()), public))
        .add_service(InterceptedService::new(certificates, public.clone()))
        .add_service(guarded!(DomainServiceServer, DomainApi::new(core.clone()), public))
        .add_service(guarded!(DiskServiceServer, DiskApi::new(core.clone()), public))
        .add_service(guarded!(SnapshotServiceServer, SnapshotApi::new(core.clone()), public))
        .add_service(guarded!(TemplateServiceServer, TemplateApi::new(core.clone()), public))
        .add_service(guarded!(VolumeServiceServer, VolumeApi::new(core.clone()), public))
        .add_service(guarded!(LockServiceServer, LockApi::new(core.clone()), public))
        .add_service(guarded!(TransactionServiceServer, TransactionApi::new(core.clone()), public))
        .add_service(guarded!(JobServiceServer, JobApi::new(core.clone()), public))
        .add_service(guarded!(AttachmentServiceServer, AttachmentApi::new(core.clone()), public))
        .add_service(guarded!(VmServiceServer, VmApi::new(core.clone()), public))
        .add_service(guarded!(WorkerServiceServer, WorkerApi::new(core.clone()), public))
        .add_service(guarded!(SettingsServiceServer, SettingsApi::new(core.clone()), public))
        .add_service(guarded!(GcServiceServer, GcApi::new(core.clone()), public))
        .add_service(guarded!(EventServiceServer, EventApi::new(core.clone()), public))
        .add_service(guarded!(ExplainServiceServer, ExplainApi::new(core.clone()), public))
        .add_service(guarded!(BackupServiceServer, BackupApi::new(core.clone()), public))
}
