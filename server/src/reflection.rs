//! Lists the gRPC services that members and workers serve, and describes them through server reflection.

use prost::Message;
use prost_types::FileDescriptorSet;
use sdm_proto::wire;
use sdm_proto::wire::internal::v1::worker_data_service_server;
use sdm_proto::wire::v1::transfer_service_server;
use std::sync::LazyLock;
use std::sync::OnceLock;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::ServiceExt;

/// The services of workers. Members serve all others.
const WORKER_SERVICES: [&str; 2] = [transfer_service_server::SERVICE_NAME, worker_data_service_server::SERVICE_NAME];

const HEALTH_SERVICE: &str = "grpc.health.v1.Health";

const REFLECTION_SERVICES: [&str; 2] =
    ["grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"];

/// The sdm services of one kind of process.
pub struct ServiceSet {
    /// Full names, such as `sdm.v1.DiskService`.
    pub names: Vec<String>,
    /// Built for the first request, because parsing all descriptors would be much of a process's start.
    reflection: OnceLock<Routes>,
}

pub static MEMBER: LazyLock<ServiceSet> = LazyLock::new(|| ServiceSet::new(|name| !WORKER_SERVICES.contains(&name)));
pub static WORKER: LazyLock<ServiceSet> = LazyLock::new(|| ServiceSet::new(|name| WORKER_SERVICES.contains(&name)));

impl ServiceSet {
    fn new(is_served: impl Fn(&str) -> bool) -> Self {
        // The descriptors are compiled in, and every test that starts a process parses them.
        let files = FileDescriptorSet::decode(wire::SERVICE_DESCRIPTORS).unwrap_or_default().file;
        let names = files
            .iter()
            .flat_map(|file| file.service.iter().map(|service| format!("{}.{}", file.package(), service.name())))
            .filter(|name| is_served(name))
            .collect();
        Self { names, reflection: OnceLock::new() }
    }

    /// The routes of both versions of the reflection service.
    pub fn reflection_routes(&'static self) -> Routes {
        let service = tower::service_fn(|request: axum::extract::Request| {
            let reflection = self.reflection.get_or_init(|| self.build_reflection());
            reflection.clone().into_axum_router().oneshot(request)
        });
        let mut router = Routes::default().into_axum_router();
        for name in REFLECTION_SERVICES {
            router = router.route_service(&format!("/{name}/{{*rest}}"), service);
        }
        router.into()
    }

    fn build_reflection(&self) -> Routes {
        match (self.builder().build_v1(), self.builder().build_v1alpha()) {
            (Ok(v1), Ok(v1alpha)) => Routes::new(v1).add_service(v1alpha),
            (Err(error), _) | (_, Err(error)) => {
                tracing::error!(%error, "failed to start the reflection service");
                Routes::default()
            }
        }
    }

    fn builder(&self) -> Builder<'static> {
        let sets = [
            wire::DESCRIPTORS,
            // The types of error details, which no sdm message imports.
            tonic_types::pb::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let builder = sets.into_iter().fold(Builder::configure(), Builder::register_encoded_file_descriptor_set);
        let names = self.names.iter().map(String::as_str).chain([HEALTH_SERVICE]).chain(REFLECTION_SERVICES);
        names.fold(builder, Builder::with_service_name)
    }
}
