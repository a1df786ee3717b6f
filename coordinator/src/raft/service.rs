//! Passes incoming Raft calls to openraft. The guard has already checked the cluster, the epoch and the addressee.

use super::convert;
use super::convert::WireError;
use super::history;
use super::snapshot;
use crate::consensus::core::Core;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::raft_service_server::RaftService;
use sdm_raft_store::Vote;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use tokio::sync::Semaphore;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;

/// The most snapshots received at once. A second one would be discarded.
const SNAPSHOTS_AT_ONCE: usize = 1;

/// The server side of Raft.
#[derive(Clone, Debug)]
pub(crate) struct RaftServer {
    core: Core,
    receiving: Arc<Semaphore>,
}

impl RaftServer {
    pub fn new(core: Core) -> Self {
        Self { core, receiving: Arc::new(Semaphore::new(SNAPSHOTS_AT_ONCE)) }
    }

    fn own_vote(&self) -> Vote {
        self.core.inner.raft.server_metrics().borrow_watched().vote
    }
}

/// Stops this member if the leader's message needs a newer version. It could never catch up, and would delay the
/// cluster as a lagging voter.
fn end_for_newer(core: &Core, error: &WireError) {
    if error.is_newer() {
        core.inner.stop_reason.set(newer(error.to_string()));
    }
}

/// The refusal for data that only a newer version can read.
pub(super) fn newer(message: String) -> Refusal {
    Refusal::new(Class::Unsupported, Reason::NewerVersion, message)
        .hint("restart this member on the same data directory with the version that the other members run")
}

impl From<WireError> for Status {
    fn from(error: WireError) -> Self {
        tracing::error!(%error, "cannot decode a call from another member");
        to_status(&Refusal::new(Class::Invalid, Reason::BadMessage, error.to_string()))
    }
}

fn stopped(error: impl std::fmt::Display) -> Status {
    let message = format!("Raft has stopped on this member: {error}");
    to_status(&Refusal::new(Class::Unavailable, Reason::MemberStopping, message))
}

/// For each request in flight, in order: whether it only carries a commit index, and so is answered only if refused.
#[derive(Clone, Default)]
struct InFlight(Arc<Mutex<VecDeque<bool>>>);

impl InFlight {
    fn begin(&self, is_news: bool) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_back(is_news);
    }

    /// Removes the oldest request and returns its flag.
    fn end(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop_front().unwrap_or_default()
    }
}

#[tonic::async_trait]
impl RaftService for RaftServer {
    async fn append(&self, request: Request<wire::AppendRequest>) -> Result<Response<wire::AppendResponse>, Status> {
        let request = convert::read_append(request.get_ref()).inspect_err(|error| end_for_newer(&self.core, error))?;
        self.core.inner.leader_silence.reset();
        let cannot_reach_leader = self.core.inner.links.is_broken(request.vote.leader_id.node_id);
        history::check(&self.core, request.vote.leader_id, history::ids_of(&request)).await.map_err(stopped)?;
        let response = self.core.inner.raft.append_entries(request).await.map_err(stopped)?;
        Ok(Response::new(wire::AppendResponse { cannot_reach_leader, ..convert::append_response(&response) }))
    }

    type StreamAppendStream = BoxStream<'static, Result<wire::AppendResponse, Status>>;

    async fn stream_append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        // The first invalid request ends the input, because later requests would leave a gap.
        let core = self.core.clone();
        let news = InFlight::default();
        let coming = news.clone();
        let input = request.into_inner().scan((), move |(), message| {
            let read = message.ok().and_then(|message| match convert::read_append(&message) {
                Ok(request) => {
                    core.inner.leader_silence.reset();
                    coming.begin(message.news);
                    Some(request)
                }
                Err(error) => {
                    tracing::error!(%error, "cannot decode entries from the leader");
                    end_for_newer(&core, &error);
                    None
                }
            });
            std::future::ready(read)
        });
        let core = self.core.clone();
        let input = input.then(move |request| {
            let core = core.clone();
            let leader = request.vote.leader_id;
            let ids = history::ids_of(&request);
            async move {
                if history::check(&core, leader, ids).await.is_err() {
                    // The member is stopping, which ends the input.
                    std::future::pending::<()>().await;
                }
                request
            }
        });
        // A leader never closes its stream, so end it here to allow a graceful shutdown.
        let input = input.take_until(self.core.closing().clone().cancelled_owned());
        let output = self.core.inner.raft.stream_append(input).filter_map(move |answer| {
            let is_news = news.end();
            std::future::ready(match answer {
                Ok(Ok(_)) if is_news => None,
                Ok(result) => Some(Ok(convert::append_response(&result))),
                Err(fatal) => Some(Err(stopped(fatal))),
            })
        });
        Ok(Response::new(output.boxed()))
    }

    async fn vote(&self, request: Request<wire::VoteRequest>) -> Result<Response<wire::VoteResponse>, Status> {
        let request = convert::read_vote_request(request.get_ref(), self.own_vote())?;
        let asking = request.vote.leader_id;
        let response = self.core.inner.raft.vote(request).await.map_err(stopped)?;
        if response.vote_granted {
            let raft_members = self.core.inner.leadership.borrow().raft_members.clone();
            let candidate = raft_members.get(&asking.node_id).map_or("unknown", |member| member.node.name.as_str());
            let member = self.core.member_name().as_str();
            tracing::info!(event = "vote_granted", member, candidate, term = asking.term, "voted for another member");
        }
        Ok(Response::new(convert::vote_response(&response)))
    }

    async fn pre_vote(&self, request: Request<wire::VoteRequest>) -> Result<Response<wire::VoteResponse>, Status> {
        let request = convert::read_vote_request(request.get_ref(), self.own_vote())?;
        let mut response = self.core.inner.raft.pre_vote(request).await.map_err(stopped)?;
        // See `PeerClient::pre_vote`.
        response.vote_granted &= !self.core.inner.sync_times.has_just_voted();
        Ok(Response::new(convert::vote_response(&response)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::InstallSnapshotRequest>>,
    ) -> Result<Response<wire::InstallSnapshotResponse>, Status> {
        let Ok(_receiving) = self.receiving.try_acquire() else {
            let refusal = Refusal::new(
                Class::Unavailable,
                Reason::SnapshotUnderWay,
                "this member is already receiving a snapshot",
            );
            return Err(to_status(&refusal));
        };
        let received = snapshot::receive(&self.core.inner.snapshots, request.into_inner()).await;
        let (vote, file) = received.map_err(|refusal| {
            tracing::warn!(event = "snapshot_interrupted", %refusal, "failed to receive a snapshot");
            if refusal.reason == Reason::NewerVersion {
                self.core.inner.stop_reason.set(refusal.clone());
            }
            to_status(&refusal)
        })?;
        tracing::info!(bytes = file.length(), "received a snapshot");
        let received = file.into_snapshot();
        let ids = Vec::from_iter(received.meta.last_log_id);
        history::check(&self.core, vote.leader_id, ids).await.map_err(stopped)?;
        let response = self.core.inner.raft.install_full_snapshot(vote, received).await.map_err(stopped)?;
        Ok(Response::new(wire::InstallSnapshotResponse { vote: Some(convert::vote(&response.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let from = convert::read_vote(request.from.as_ref())?;
        let last_log_id = request.last_log_id.as_ref().map(convert::read_log_id);
        let request = TransferLeaderRequest::new(from, request.to_node_id, last_log_id);
        match self.core.inner.raft.handle_transfer_leader(request).await.map_err(stopped)? {
            Ok(()) => Ok(Response::new(wire::TransferLeaderResponse {})),
            Err(error) => Err(to_status(&Refusal::new(Class::Precondition, Reason::NotTransferred, error.to_string()))),
        }
    }
}
