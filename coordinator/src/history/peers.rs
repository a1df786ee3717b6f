//! The calls with which members search and fetch each other's archives.

use super::recent::Recent;
use crate::consensus::core::Core;
use crate::consensus::peers::within;
use crate::consensus::reachability::others;
use crate::local_archive::LocalArchive;
use crate::local_archive::READ_TIME;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_raft_store::NodeId;
use sdm_raft_store::archive::Selection;
use sdm_raft_store::archive::Series;
use sdm_raft_store::archive::Spans;
use tonic::Code;
use tonic::Response;
use tonic::Status;

/// Returns `None` if the peer does not answer. A member of the first release has no archive, which is an answer.
async fn answer_of<T: Default>(call: impl Future<Output = Result<Response<T>, Status>>) -> Option<T> {
    match tokio::time::timeout(READ_TIME, call).await.ok()? {
        Ok(response) => Some(response.into_inner()),
        Err(status) => (status.code() == Code::Unimplemented).then(T::default),
    }
}

/// Adds the peers' matches within `holes` to `selection`. Returns the holes that remain, and whether all peers answered.
pub(super) async fn search<R: Recent>(core: &Core, mut holes: Spans, selection: &mut Selection<R>) -> (Spans, bool) {
    let query = Some(selection.query().clone());
    let request = wire::SearchArchiveRequest { series: R::SERIES.into(), wanted: holes.iter().collect(), query };
    let mut answers = FuturesUnordered::new();
    for (id, node) in others(core) {
        let client = core.inner.peers.member(id, &node.address);
        let request = within(request.clone(), READ_TIME);
        answers.push(async move { answer_of(client.ok()?.search_archive(request)).await });
    }
    let mut all_answered = true;
    while !holes.is_empty()
        && let Some(answer) = answers.next().await
    {
        let decoded = answer.and_then(|answer| {
            let records: Result<Vec<R>, _> = answer.records.into_iter().map(R::decode).collect();
            Some((records.ok()?, Spans::from_iter(answer.covered)))
        });
        all_answered &= decoded.is_some();
        if let Some((records, covered)) = decoded {
            selection.add(records);
            holes = holes.minus(&covered);
        }
    }
    (holes, all_answered)
}

pub(crate) async fn fetch(
    core: &Core,
    id: NodeId,
    address: &str,
    request: wire::FetchArchiveRequest,
) -> Option<wire::FetchArchiveResponse> {
    answer_of(core.inner.peers.member(id, address).ok()?.fetch_archive(within(request, READ_TIME))).await
}

pub(crate) async fn serve_search(
    core: &Core,
    request: wire::SearchArchiveRequest,
) -> Result<wire::SearchArchiveResponse, Refusal> {
    let Some(history) = &core.inner.history else { return Ok(wire::SearchArchiveResponse::default()) };
    match request.series() {
        Series::Transactions => search_here::<v1::Transaction>(core, history, request).await,
        Series::Events => search_here::<v1::ClusterEvent>(core, history, request).await,
    }
}

async fn search_here<R: Recent>(
    core: &Core,
    history: &LocalArchive,
    request: wire::SearchArchiveRequest,
) -> Result<wire::SearchArchiveResponse, Refusal> {
    let wanted = Spans::from_iter(request.wanted);
    let last = wanted.last().min(R::floor(&core.view().state));
    let searched = history.read(R::SERIES, last, move |archive| {
        let mut selection = Selection::<R>::new(request.query.unwrap_or_default());
        let covered = archive.search(&wanted, &mut selection).iter().collect();
        let records = selection.into_records().iter().map(|record| record.encode_to_vec().into()).collect();
        wire::SearchArchiveResponse { covered, records }
    });
    searched.await.ok_or_else(|| busy(core))
}

pub(crate) async fn serve_fetch(
    core: &Core,
    request: wire::FetchArchiveRequest,
) -> Result<wire::FetchArchiveResponse, Refusal> {
    let Some(history) = &core.inner.history else { return Ok(wire::FetchArchiveResponse::default()) };
    let fetched = history.read(request.series(), 0, move |archive| {
        let series = request.series();
        let wanted = Spans::from_iter(request.wanted);
        let blocks = if request.without_blocks { Vec::new() } else { archive.export(series, &wanted) };
        let covered = archive.coverage(series).iter().collect();
        let expired = archive.expired(series);
        wire::FetchArchiveResponse { covered, expired, blocks }
    });
    fetched.await.ok_or_else(|| busy(core))
}

pub(super) fn busy(core: &Core) -> Refusal {
    let message = format!("the history archive of member {} is loading or busy", core.member_name());
    Refusal::new(Class::Unavailable, Reason::ArchiveBehind, message)
        .hint("retry in a few seconds, or ask another member")
}
