//! The internal gRPC service: pulls by other workers, and progress queries, domain inspection and adoption by members.

use super::chunks;
use super::chunks::OnWire;
use super::inspection::Inspector;
use super::lanes;
use super::lanes::LANES;
use super::lanes::LANES_HEADER;
use super::progress::ProgressBoard;
use super::pull::RESUMES_HEADER;
use super::pull_codec;
use super::reader_stream::ReaderStream;
use super::tickets::Peer;
use super::tickets::Purpose;
use super::tickets::Reader;
use super::tickets::Tickets;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::ResumePoint;
use sdm_proto::limits;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1::AdoptDomainRequest;
use sdm_proto::wire::internal::v1::AdoptDomainResponse;
use sdm_proto::wire::internal::v1::CheckPlacementsRequest;
use sdm_proto::wire::internal::v1::CheckPlacementsResponse;
use sdm_proto::wire::internal::v1::GetGuestAddressesRequest;
use sdm_proto::wire::internal::v1::GetGuestAddressesResponse;
use sdm_proto::wire::internal::v1::GetProgressRequest;
use sdm_proto::wire::internal::v1::GetProgressResponse;
use sdm_proto::wire::internal::v1::InspectDomainRequest;
use sdm_proto::wire::internal::v1::InspectDomainResponse;
use sdm_proto::wire::internal::v1::MeasureLeavesRequest;
use sdm_proto::wire::internal::v1::MeasureLeavesResponse;
use sdm_proto::wire::internal::v1::PullRequest;
use sdm_proto::wire::internal::v1::PullResponse;
use sdm_proto::wire::internal::v1::PullVolume;
use sdm_proto::wire::internal::v1::QueryLunsRequest;
use sdm_proto::wire::internal::v1::QueryLunsResponse;
use sdm_proto::wire::internal::v1::ScanRecordsRequest;
use sdm_proto::wire::internal::v1::ScanRecordsResponse;
use sdm_proto::wire::internal::v1::pull_response;
use sdm_proto::wire::internal::v1::worker_data_service_server::WorkerDataService;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tonic::Request;
use tonic::Response;
use tonic::Status;

/// Serves workers and members.
pub(super) struct WorkerData {
    pub(super) tickets: Tickets,
    pub(super) progress: ProgressBoard,
    pub(super) inspector: Inspector,
}

#[tonic::async_trait]
impl WorkerDataService for WorkerData {
    /// The messages bypass tonic; see `pull_codec`.
    type PullStream = tokio_stream::Empty<Result<PullResponse, Status>>;

    async fn pull(&self, request: Request<PullRequest>) -> Result<Response<Self::PullStream>, Status> {
        // Both workers have their assignments from one attempt, so they know the same token and ticket.
        let PullRequest { token, ticket, digest_only, resume_point, lanes, lane } = request.into_inner();
        let mut response = Response::new(tokio_stream::empty());
        let (own_lane, lane_messages) = lanes::lane(lane);
        if lane > 0 {
            self.tickets.join_lane(&ticket, &token, own_lane).map_err(|refusal| to_status(&refusal))?;
            pull_codec::respond_with(response.extensions_mut(), lane_messages);
            return Ok(response);
        }
        let resume = ResumePoint::decode(&resume_point).map(Box::new);
        let resumes = resume.is_some();
        let (to, chunks) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let (finish, finished) = oneshot::channel();
        let volumes = self
            .tickets
            .connect(
                Purpose::Pull,
                &ticket,
                &token,
                Peer::Reader(Reader { chunks: to, finished, digest_only, resume, requests: None, offer: None }),
            )
            .map_err(|refusal| to_status(&refusal))?;
        let messages = ReaderStream::new(chunks, finish, move |chunk| message(chunk, &volumes));
        if (2..=LANES).contains(&lanes) {
            let (join, joining) = mpsc::channel(lanes as usize);
            self.tickets.accept_lanes(&token, join);
            tokio::spawn(lanes::deal(messages, own_lane, lanes, joining));
            response.metadata_mut().insert(LANES_HEADER, 1.into());
            pull_codec::respond_with(response.extensions_mut(), lane_messages);
        } else {
            pull_codec::respond_with(response.extensions_mut(), messages);
        }
        if resumes {
            response.metadata_mut().insert(RESUMES_HEADER, 1.into());
        }
        Ok(response)
    }

    async fn get_progress(
        &self,
        request: Request<GetProgressRequest>,
    ) -> Result<Response<GetProgressResponse>, Status> {
        let tokens = request.into_inner().tokens.into_iter().take(limits::ASSIGNMENTS_MAX);
        let progress = self.progress.of(tokens).into_iter().collect();
        Ok(Response::new(GetProgressResponse { progress }))
    }

    async fn inspect_domain(
        &self,
        request: Request<InspectDomainRequest>,
    ) -> Result<Response<InspectDomainResponse>, Status> {
        let answer = self.inspector.inspect(request.into_inner()).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }

    async fn adopt_domain(
        &self,
        request: Request<AdoptDomainRequest>,
    ) -> Result<Response<AdoptDomainResponse>, Status> {
        let answer = self.inspector.adopt(request.into_inner()).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }

    async fn measure_leaves(
        &self,
        request: Request<MeasureLeavesRequest>,
    ) -> Result<Response<MeasureLeavesResponse>, Status> {
        let answer = self.inspector.measure(request.into_inner()).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }

    async fn scan_records(
        &self,
        request: Request<ScanRecordsRequest>,
    ) -> Result<Response<ScanRecordsResponse>, Status> {
        let answer = self.inspector.scan(request.into_inner()).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }

    async fn query_luns(&self, request: Request<QueryLunsRequest>) -> Result<Response<QueryLunsResponse>, Status> {
        let answer = self.inspector.query(request.into_inner()).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }

    async fn get_guest_addresses(
        &self,
        request: Request<GetGuestAddressesRequest>,
    ) -> Result<Response<GetGuestAddressesResponse>, Status> {
        let answer = self.inspector.guest_addresses(&request.into_inner().vm_id).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }

    async fn check_placements(
        &self,
        request: Request<CheckPlacementsRequest>,
    ) -> Result<Response<CheckPlacementsResponse>, Status> {
        let answer = self.inspector.check(request.into_inner()).await;
        answer.map(Response::new).map_err(|refusal| to_status(&refusal))
    }
}

fn message(chunk: Chunk, volumes: &[String]) -> PullResponse {
    let message = match chunks::on_wire(chunk) {
        OnWire::Open { ordinal, bytes, digest_only } => {
            let volume_id = usize::try_from(ordinal).ok().and_then(|n| volumes.get(n)).cloned().unwrap_or_default();
            pull_response::Message::Volume(PullVolume { volume_id, file_size: bytes, digest_only })
        }
        OnWire::Chunk(chunk) => pull_response::Message::Piece(chunk),
        OnWire::Mark(mark) => pull_response::Message::Mark(mark),
        OnWire::End(end) => pull_response::Message::End(end),
    };
    PullResponse { message: Some(message) }
}
