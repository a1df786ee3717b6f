//! Registers the gRPC services with their guards. Public services require the secret or a certificate; internal ones
//! also check the cluster, the epoch and the addressee.

use super::dispatch;
use super::dispatch::PublicService;
use super::peer_auth::PeerAuth;
use crate::consensus::core::Core;
use crate::gateway::WorkerGateway;
use crate::raft::RaftServer;
use crate::services::Context;
use crate::services::member::MemberApi;
use sdm_proto::auth::Guard;
use sdm_proto::limits::ASSIGNMENTS_BYTES_MAX;
use sdm_proto::limits::MESSAGE_BYTES_MAX;
use sdm_proto::limits::RESPONSE_BYTES_MAX;
use sdm_proto::wire::internal::v1::member_service_server::MemberServiceServer;
use sdm_proto::wire::internal::v1::raft_service_server::RaftServiceServer;
use sdm_proto::wire::internal::v1::worker_gateway_service_server::WorkerGatewayServiceServer;
use sdm_proto::wire::v1::certificate_service_server;
use sdm_server::reflection;
use std::sync::Arc;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic_health::server::HealthReporter;
use tonic_health::server::HealthService;

/// The largest request of a service that callers without a certificate can reach.
const ANONYMOUS_BYTES_MAX: usize = 128 << 10;

/// Wraps an internal service in a guard and message size limits.
macro_rules! guarded {
    ($server:ident, $service:expr, $guard:expr, $response_bytes_max:expr) => {{
        let server = $server::new($service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size($response_bytes_max);
        InterceptedService::new(server, $guard.clone())
    }};
}

/// The health and reflection services, which are available at every stage.
pub(crate) fn standard(health: &HealthReporter) -> Routes {
    let health =
        tonic_health::pb::health_server::HealthServer::new(HealthService::from_health_reporter(health.clone()));
    reflection::MEMBER.reflection_routes().add_service(health)
}

pub(crate) fn all(core: &Core, health: &HealthReporter) -> Routes {
    let public = Guard::of_member(core.secret().clone(), core.identity().clone());
    let internal = Guard::internal(core.secret().clone(), core.identity().clone());
    let newcomers = Guard::with_newcomers(core.secret().clone(), core.identity().clone());
    let internal = PeerAuth::new(internal, core);
    let members = PeerAuth::new(newcomers.clone(), core);
    let raft = RaftServer::new(core.clone());
    let routes = standard(health)
        .add_service(guarded!(RaftServiceServer, raft, internal, MESSAGE_BYTES_MAX))
        .add_service(guarded!(MemberServiceServer, MemberApi::new(core.clone()), members, MESSAGE_BYTES_MAX))
        .add_service(guarded!(
            WorkerGatewayServiceServer,
            WorkerGateway::start(core.clone()),
            newcomers,
            ASSIGNMENTS_BYTES_MAX
        ));
    let context = Arc::new(Context::new(core));
    let mut router = routes.into_axum_router();
    for name in dispatch::SERVICES {
        let (request_bytes_max, response_bytes_max) = match name {
            certificate_service_server::SERVICE_NAME => (ANONYMOUS_BYTES_MAX, usize::MAX),
            _ => (MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX),
        };
        let service = PublicService { context: context.clone(), request_bytes_max, response_bytes_max };
        router = router.route_service(&format!("/{name}/{{*rest}}"), InterceptedService::new(service, public.clone()));
    }
    router.into()
}
