//! Direct calls to workers that read storage outside a transaction: the choice of worker, and the timeouts.

use crate::consensus::core::Core;
use sdm_proto::auth::CallCredentials;
use sdm_proto::batches::batches;
use sdm_proto::block::GrantedExtents;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::PoolIdentity;
use sdm_proto::net;
use sdm_proto::order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::WORKER_PORT_HINT;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::worker_data_service_client::WorkerDataServiceClient;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records::ROW_WEIGHT;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::cluster::workers::Worker;
use std::future::Future;
use std::time::Duration;
use tonic::Response;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// Workers that are asked for one domain, one after another.
const WORKERS_ASKED_MAX: usize = 4;

/// The runs in the maps of one call. They take a tenth of a message, which leaves room for maps that grow meanwhile.
const MAP_RANGES_MAX: usize = 32_768;

/// How long a worker may take for one answer: longer than it waits for its storage.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(130);

/// The timeout for a call that reads an entire disk. The worker detects stalls, and the connection detects a dead
/// worker.
pub(crate) const READ_WITHIN: Duration = Duration::from_secs(48 * 3600);

/// The timeout for one page of a listing or a scan. In a block domain, each page reads all records.
pub(crate) fn page_within(domain: &Domain) -> Duration {
    if domain.block.is_some() { READ_WITHIN } else { ANSWER_WITHIN }
}

pub(crate) type WorkerClient = WorkerDataServiceClient<InterceptedService<Channel, CallCredentials>>;

pub(crate) type WorkerAddress = (WorkerId, String);

/// A target leaves out the identity, because each request has its own fields for that.
fn root(domain: &Domain, skips_missing_luns: bool) -> DomainRoot {
    let luns = domain.block.as_ref().and_then(|block| block.expected_luns(|_| skips_missing_luns));
    let root = PoolIdentity::default().root(domain.id.uuid(), domain.location.clone());
    DomainRoot { header_offsets: domain.header_offsets(), luns, ..root }
}

/// Converts a domain to its wire form for workers.
pub(crate) fn target(domain: &Domain) -> wire::DomainTarget {
    order::wire::domain(&root(domain, false))
}

/// The target of a call that reads the volumes of these placements. Such a call holds no grant, so what it finds in a
/// placement counts only if [`block::has_same_map`] afterwards.
pub(crate) fn target_with_maps(
    state: &State,
    domain: &Domain,
    placements: impl Iterator<Item = PlacementId>,
) -> wire::DomainTarget {
    let extents = domain.block.as_ref().map(|_| {
        let maps = placements.filter_map(|placement| block::placement_map(state, placement)).collect();
        Box::new(GrantedExtents { maps, ..Default::default() })
    });
    let has_maps = extents.as_ref().is_some_and(|extents| !extents.maps.is_empty());
    order::wire::domain(&DomainRoot { extents, ..root(domain, has_maps) })
}

/// Splits the items of a call into batches of at most `most`, or of fewer if the maps of their placements are large.
pub(crate) fn call_batches<T>(
    state: &State,
    items: impl IntoIterator<Item = T>,
    most: usize,
    placement: impl Fn(&T) -> Option<PlacementId>,
) -> Vec<Vec<T>> {
    batches(items, MAP_RANGES_MAX, |item| {
        let map = placement(item).and_then(|id| state.extent_maps.get(&id));
        let allocations = map.into_iter().flat_map(|map| block::allocations(state, map));
        allocations.map(|own| ROW_WEIGHT + own.runs.len()).sum::<usize>().max(MAP_RANGES_MAX / most)
    })
}

/// The first few of these workers.
pub(crate) fn addresses<'a>(workers: impl Iterator<Item = &'a Worker>) -> Vec<WorkerAddress> {
    let known = workers.map(|worker| (worker.identity.id, worker.identity.address.clone()));
    known.take(WORKERS_ASKED_MAX).collect()
}

/// Live workers whose paths cover the domain, whether or not they reach it.
pub(crate) fn owners(state: &State, domain: &Domain) -> Vec<WorkerAddress> {
    // A worker of release 0.3 cannot tell accepted LUNs from the former ones.
    let is_able = |worker: &&Worker| worker.supports(LEVEL_10) || block::acceptance(state, domain.id).is_none();
    addresses(state.workers.values().filter(|worker| worker.is_live() && worker.owns(&domain.location)).filter(is_able))
}

/// Asks one worker once.
pub(crate) async fn ask<T, F>(
    core: &Core,
    worker: WorkerId,
    address: &str,
    call: impl FnOnce(WorkerClient) -> F,
) -> Result<T, Refusal>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    ask_for(ANSWER_WITHIN, core, worker, address, call).await
}

/// Like `ask`, with a custom timeout.
pub(crate) async fn ask_for<T, F>(
    within: Duration,
    core: &Core,
    worker: WorkerId,
    address: &str,
    call: impl FnOnce(WorkerClient) -> F,
) -> Result<T, Refusal>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let unusable = |error: &dyn std::fmt::Display| {
        let member = core.member_name();
        let name = core.view().state.worker_label(worker);
        let message = format!("member {member} cannot reach worker {name} at {address}: {error}");
        Refusal::new(Class::Unavailable, Reason::WorkerUnreachable, message).hint(WORKER_PORT_HINT)
    };
    let channel = net::worker_channel(core.transport(), address).map_err(|error| unusable(&error))?;
    let credentials = core.credentials_internal(format!("worker/{worker}"));
    let client = WorkerDataServiceClient::with_interceptor(channel, credentials)
        .max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
    match tokio::time::timeout(within, call(client)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if net::is_connect_failure(&status) => {
            // Programs know this failure as UNREACHABLE.
            Err(Refusal { reason: Reason::Unreachable.into(), ..unusable(&status.message()) })
        }
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(unusable(&format!("no answer within {} s", within.as_secs()))),
    }
}
