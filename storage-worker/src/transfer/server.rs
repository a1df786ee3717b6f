//! Serves the worker's gRPC port: transfers, the internal data service, health and reflection.

use super::data_service::WorkerData;
use super::inspection::Inspector;
use super::progress::ProgressBoard;
use super::pull_codec;
use super::tickets::Tickets;
use super::transfer_service::Transfers;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::Guard;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::limits;
use sdm_proto::net::Incoming;
use sdm_proto::wire::internal::v1::worker_data_service_server::WorkerDataServiceServer;
use sdm_proto::wire::v1::transfer_service_server::TransferServiceServer;
use sdm_server::metrics::GrpcMetrics;
use sdm_server::reflection;
use std::future::Future;
use tonic::service::LayerExt;
use tonic::service::interceptor::InterceptedService;
use tonic_health::ServingStatus;
use tower::util::MapResponseLayer;

pub(crate) struct TransferServer {
    pub(crate) secret: ClusterSecret,
    pub(crate) identity: OwnIdentity,
    pub(crate) tickets: Tickets,
    pub(crate) progress: ProgressBoard,
    pub(crate) inspector: Inspector,
    pub(crate) metrics: GrpcMetrics,
}

impl TransferServer {
    /// Serves connections until shutdown, and then waits for the running streams.
    pub(crate) async fn serve(
        self,
        incoming: Incoming,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let transfers = TransferServiceServer::new(Transfers { tickets: self.tickets.clone() })
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX);
        let data = WorkerData { tickets: self.tickets, progress: self.progress, inspector: self.inspector };
        let data = WorkerDataServiceServer::new(data)
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX);
        let data = MapResponseLayer::new(pull_codec::attach_body).named_layer(data);
        let (health, health_service) = tonic_health::server::health_reporter();
        for service in &reflection::WORKER.names {
            health.set_service_status(service, ServingStatus::Serving).await;
        }
        sdm_server::grpc::counted_server(self.metrics)
            .add_routes(reflection::WORKER.reflection_routes())
            .add_service(InterceptedService::new(transfers, Guard::public(self.secret.clone())))
            .add_service(InterceptedService::new(data, Guard::internal(self.secret, self.identity)))
            .add_service(health_service)
            .serve_with_incoming_shutdown(incoming, stop)
            .await?;
        Ok(())
    }
}
