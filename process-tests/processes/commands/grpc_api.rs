//! Tests what a program in another language relies on: health checks and reflection.

use prost_reflect::DescriptorPool;
use sdm_proto::wire::DESCRIPTORS;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::until;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::ServerReflectionResponse;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

/// Calls a method by its path, and returns its first response.
async fn call<A, B>(channel: &Channel, path: String, request: A) -> Result<Option<B>, tonic::Status>
where
    A: prost::Message + 'static,
    B: prost::Message + Default + 'static,
{
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("a connection");
    let codec = tonic_prost::ProstCodec::default();
    let responses = client.server_streaming(tonic::Request::new(request), path.parse().unwrap(), codec).await?;
    responses.into_inner().message().await
}

/// Both versions of reflection have the same messages.
async fn reflect(channel: &Channel, version: &str, request: MessageRequest) -> MessageResponse {
    let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(request) };
    let response: Option<ServerReflectionResponse> = call(channel, path, request).await.unwrap();
    response.unwrap().message_response.unwrap()
}

async fn check_services(channel: &Channel, version: &str) {
    let MessageResponse::ListServicesResponse(listed) =
        reflect(channel, version, MessageRequest::ListServices(String::new())).await
    else {
        panic!("no list of services");
    };
    for service in DescriptorPool::decode(DESCRIPTORS).unwrap().services() {
        let name = service.full_name();
        // An empty request, which reads nothing or is refused. The router answers for an unknown service.
        let methods = || service.methods();
        let method = methods().find(|method| method.name().starts_with("Get")).or(methods().next()).unwrap();
        let called = call::<(), ()>(channel, format!("/{name}/{}", method.name()), ()).await;
        let is_served = !called.is_err_and(|status| status.code() == Code::Unimplemented);
        assert_eq!(listed.service.iter().any(|listed| listed.name == name), is_served, "{name}");
        if service.package_name() == "sdm.v1" {
            let health =
                HealthClient::new(channel.clone()).check(HealthCheckRequest { service: name.to_owned() }).await;
            let status = health.ok().map(|response| response.into_inner().status());
            assert_eq!(status, is_served.then_some(ServingStatus::Serving), "{name}");
        }
    }
    for detail in ["google.rpc.Status", "google.rpc.ErrorInfo", "google.rpc.PreconditionFailure"] {
        let found = reflect(channel, version, MessageRequest::FileContainingSymbol(detail.to_owned())).await;
        assert!(matches!(found, MessageResponse::FileDescriptorResponse(_)), "{detail}");
    }
}

#[test]
fn health_and_reflection_list_exactly_the_served_services() {
    let cluster = Cluster::start(&Topology::three_members());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for node in ["node-a", "node-b", "node-c", "host-1"] {
        let endpoint = Channel::from_shared(format!("http://{}", cluster.address_of(node))).unwrap();
        let channel = runtime.block_on(endpoint.connect()).unwrap();
        until("it is healthy", || {
            let health = runtime.block_on(HealthClient::new(channel.clone()).check(HealthCheckRequest::default()));
            let status = health.unwrap().into_inner().status();
            if status == ServingStatus::Serving { Ok(()) } else { Err(format!("{node} is {status:?}")) }
        });
        for version in ["v1", "v1alpha"] {
            runtime.block_on(check_services(&channel, version));
        }
    }
}
