//! Outgoing Raft calls to one peer. Each peer has three channels, and each call has a deadline. Every transport failure
//! becomes `Unreachable`, which makes openraft back off and retry.

use super::commit_urgency::CommitUrgency;
use super::convert;
use super::convert::WireError;
use super::snapshot;
use super::stream;
use crate::consensus::peers::PeerChannel;
use crate::consensus::peers::Peers;
use crate::consensus::peers::Purpose;
use crate::consensus::peers::unreachable;
use crate::consensus::peers::within;
use futures_util::Stream;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use openraft::OptionalSend;
use openraft::errors::RPCError;
use openraft::errors::ReplicationClosed;
use openraft::errors::StreamingError;
use openraft::errors::Unreachable;
use openraft::network::Backoff;
use openraft::network::RPCOption;
use openraft::network::RaftNetworkFactory;
use openraft::network::RaftNetworkV2;
use openraft::network::stream_append_sequential;
use openraft::raft::AppendEntriesRequest;
use openraft::raft::AppendResult;
use openraft::raft::SnapshotResponse;
use openraft::raft::TransferLeaderRequest;
use openraft::raft::TransferLeaderResponse;
use openraft::raft::VoteRequest;
use openraft::raft::VoteResponse;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::raft_service_client::RaftServiceClient;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_raft_store::Snapshot;
use sdm_raft_store::SnapshotFile;
use sdm_raft_store::TypeConfig;
use sdm_raft_store::ViewHandle;
use sdm_raft_store::Vote;
use sdm_raft_store::log::SyncTimes;
use std::future::Future;
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Response;
use tonic::Status;

/// The longest backoff for an unreachable peer. A peer that returns is contacted within this time.
const RETRY_MAX: Duration = Duration::from_millis(800);

/// The deadline of heartbeats and votes. openraft uses a late answer, and a vote can wait for five syncs of a slow
/// disk. The keepalives of HTTP/2 end a call to a silent peer earlier.
const CALL_TIME: Duration = Duration::from_secs(20);

/// Makes this member's connections for openraft.
#[derive(Clone, Debug)]
pub(crate) struct PeerNetwork {
    peers: Peers,
    view: ViewHandle,
    sync_times: SyncTimes,
}

impl PeerNetwork {
    pub fn new(peers: Peers, view: ViewHandle, sync_times: SyncTimes) -> Self {
        Self { peers, view, sync_times }
    }

    fn client(&self, target: NodeId, node: &MemberNode, purpose: Purpose) -> PeerClient {
        let client = self.peers.raft(target, &node.address, purpose).map_err(|error| error.to_string());
        PeerClient {
            peers: self.peers.clone(),
            view: self.view.clone(),
            sync_times: self.sync_times.clone(),
            target,
            address: node.address.clone(),
            purpose,
            client,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &MemberNode) -> PeerClient {
        self.client(target, node, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &MemberNode) -> PeerClient {
        self.client(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &MemberNode) -> PeerClient {
        self.client(target, node, Purpose::Snapshot)
    }
}

/// One peer for one purpose.
#[derive(Clone, Debug)]
pub(crate) struct PeerClient {
    peers: Peers,
    view: ViewHandle,
    sync_times: SyncTimes,
    target: NodeId,
    address: String,
    purpose: Purpose,
    /// The client, or the reason why the address is invalid.
    client: Result<RaftServiceClient<PeerChannel>, String>,
}

impl From<WireError> for RPCError<TypeConfig> {
    fn from(error: WireError) -> Self {
        Self::Unreachable(unreachable(error))
    }
}

impl PeerClient {
    fn client(&self) -> Result<RaftServiceClient<PeerChannel>, Unreachable<TypeConfig>> {
        // openraft keeps its connections when a member's address changes.
        match self.peers.moved_to(self.target).filter(|address| *address != self.address) {
            Some(address) => self.peers.raft(self.target, &address, self.purpose).map_err(unreachable),
            None => self.client.clone().map_err(unreachable),
        }
    }

    /// Waits for a response until the deadline, which includes the time to connect.
    async fn answer<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        let reason = match tokio::time::timeout(CALL_TIME, call).await {
            Ok(Ok(response)) => {
                self.peers.reached(self.target, &self.address);
                return Ok(response.into_inner());
            }
            Ok(Err(status)) => format!("member {} at {}: {}", self.target, self.address, status.message()),
            Err(_) => format!("member {} at {} did not answer within {CALL_TIME:?}", self.target, self.address),
        };
        self.peers.missed(self.target, &reason);
        Err(RPCError::Unreachable(unreachable(reason)))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let request = within(convert::append(&rpc)?, CALL_TIME);
        let sent = Instant::now();
        let response = self.answer(client.append(request)).await?;
        self.peers.acknowledgements().set_cannot_reach_leader(self.target, rpc.vote, response.cannot_reach_leader);
        let response = convert::read_append_response(convert::range(&rpc), &response)?;
        self.peers.acknowledgements().on_answer(self.target, Some(rpc.vote), Some(sent), Ok(response))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // A heartbeat is one request; a stream for each would double its cost.
        if self.purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let client = self.client()?;
            let peer = format!("member {} at {}", self.target, self.address);
            let known = self.peers.acknowledgements().clone();
            let target = self.target;
            // All requests of one stream are of one leadership.
            let vote = Arc::new(OnceLock::new());
            let of_requests = Arc::clone(&vote);
            let input = input.inspect(move |request| _ = of_requests.set(request.vote));
            let view = self.view.clone();
            let mut urgency = CommitUrgency::default();
            let is_urgent = Box::new(move |request: &_| urgency.record(request, &view.load().state));
            let output = stream::session(client, peer, input, is_urgent);
            Ok(output.map(move |(sent, answer)| known.on_answer(target, vote.get().copied(), sent, answer)).boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let request = within(convert::vote_request(&rpc), CALL_TIME);
        let response = self.answer(client.vote(request)).await?;
        Ok(convert::read_vote_response(&response)?)
    }

    /// openraft starts its election timer before a vote is durable. With slow syncs, that timer would end each election
    /// just before its result. So a member that has just voted neither asks for a pre-vote nor grants one.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.sync_times.has_just_voted() {
            return Err(RPCError::Unreachable(unreachable("the last election may not have ended yet")));
        }
        let mut client = self.client()?;
        let request = within(convert::vote_request(&rpc), CALL_TIME);
        let response = self.answer(client.pre_vote(request)).await?;
        Ok(convert::read_vote_response(&response)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let client = self.client()?;
        let peer = format!("member {} at {}", self.target, self.address);
        tokio::select! {
            sent = snapshot::send(client, &peer, vote, &snapshot.snapshot, option.soft_ttl()) => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let first = [100, 200, 400].into_iter().map(Duration::from_millis);
        Some(Backoff::new(first.chain(std::iter::repeat(RETRY_MAX))))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let request = wire::TransferLeaderRequest {
            from: Some(convert::vote(req.from_leader())),
            to_node_id: *req.to_node_id(),
            last_log_id: req.last_log_id().map(convert::log_id),
        };
        self.answer(client.transfer_leader(within(request, CALL_TIME))).await?;
        Ok(Ok(()))
    }
}
