//! Lists the gRPC services that members and workers serve, and describes them through server reflection.

use prost::Message;
use prost_types::FileDescriptorSet;
use sdm_proto::wire;
use sdm_proto::wire::internal::v1::worker_data_service_server;
use sdm_proto::wire::v1::transfer_service_server;
use std::sync::LazyLock;
use tonic::service::Routes;
use tonic_reflection::server::Builder;

/// The services of workers. Members serve all others.
const WORKER_SERVICES: [&str; 2] = [transfer_service_server::SERVICE_NAME, worker_data_service_server::SERVICE_NAME];

const STANDARD_SERVICES: [&str; 3] =
    ["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"];

/// The sdm services of one kind of process.
pub struct ServiceSet {
    /// Full names, such as `sdm.v1.DiskService`.
    pub names: Vec<String>,
    /// Both versions of the reflection service.
    pub reflection: Routes,
}

// Built once per process. Parsing the descriptors at each start took a tenth of a simulated cluster's run time.
pub static MEMBER: LazyLock<ServiceSet> = LazyLock::new(|| ServiceSet::new(|name| !WORKER_SERVICES.contains(&name)));
pub static WORKER: LazyLock<ServiceSet> = LazyLock::new(|| ServiceSet::new(|name| WORKER_SERVICES.contains(&name)));

impl ServiceSet {
    fn new(is_served: impl Fn(&str) -> bool) -> Self {
        // All descriptors are compiled in, and every test that starts a process parses them.
        let files = FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap_or_default().file;
        let names: Vec<String> = files
            .iter()
            .flat_map(|file| file.service.iter().map(|service| format!("{}.{}", file.package(), service.name())))
            .filter(|name| is_served(name))
            .collect();
        let builder = || {
            let sets = [
                wire::DESCRIPTORS,
                // The types of error details, which no sdm message imports.
                tonic_types::pb::FILE_DESCRIPTOR_SET,
                tonic_health::pb::FILE_DESCRIPTOR_SET,
                tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
                tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
            ];
            let builder = sets.into_iter().fold(Builder::configure(), Builder::register_encoded_file_descriptor_set);
            names.iter().map(String::as_str).chain(STANDARD_SERVICES).fold(builder, Builder::with_service_name)
        };
        let reflection = match (builder().build_v1(), builder().build_v1alpha()) {
            (Ok(v1), Ok(v1alpha)) => Routes::new(v1).add_service(v1alpha),
            (Err(error), _) | (_, Err(error)) => {
                tracing::error!(%error, "failed to start the reflection service");
                Routes::default()
            }
        };
        Self { names, reflection }
    }
}
