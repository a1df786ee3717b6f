//! Tests that lists and watches show live progress, and still work when the worker does not answer.

use crate::fixture;
use fixture::Fixture;
use fixture::TIMEOUT;
use fixture::secret;
use fixture::until;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use sdm_proto::auth::Guard;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::auth::PeerIdentity;
use sdm_proto::net::Transport;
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
use sdm_proto::wire::internal::v1::QueryLunsRequest;
use sdm_proto::wire::internal::v1::QueryLunsResponse;
use sdm_proto::wire::internal::v1::ScanRecordsRequest;
use sdm_proto::wire::internal::v1::ScanRecordsResponse;
use sdm_proto::wire::internal::v1::worker_data_service_server::WorkerDataService;
use sdm_proto::wire::internal::v1::worker_data_service_server::WorkerDataServiceServer;
use sdm_proto::wire::v1;
use tokio::sync::watch;
use tonic::Request;
use tonic::Response;
use tonic::Status;

/// Reports every attempt as half done.
struct HalfDone;

#[tonic::async_trait]
impl WorkerDataService for HalfDone {
    type PullStream = tokio_stream::Empty<Result<PullResponse, Status>>;

    async fn pull(&self, _request: Request<PullRequest>) -> Result<Response<Self::PullStream>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn get_progress(
        &self,
        request: Request<GetProgressRequest>,
    ) -> Result<Response<GetProgressResponse>, Status> {
        let half = v1::JobProgress {
            done_bytes: 1 << 19,
            total_bytes: 1 << 20,
            checkpoint_bytes: 0,
            bytes_per_second: 1 << 18,
            phase: "copy".into(),
            attempt: 1,
        };
        let progress = request.into_inner().tokens.into_iter().map(|token| (token, half.clone())).collect();
        Ok(Response::new(GetProgressResponse { progress }))
    }

    async fn inspect_domain(
        &self,
        _request: Request<InspectDomainRequest>,
    ) -> Result<Response<InspectDomainResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn adopt_domain(
        &self,
        _request: Request<AdoptDomainRequest>,
    ) -> Result<Response<AdoptDomainResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn scan_records(&self, _: Request<ScanRecordsRequest>) -> Result<Response<ScanRecordsResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn query_luns(&self, _: Request<QueryLunsRequest>) -> Result<Response<QueryLunsResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn get_guest_addresses(
        &self,
        _: Request<GetGuestAddressesRequest>,
    ) -> Result<Response<GetGuestAddressesResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn measure_leaves(
        &self,
        _: Request<MeasureLeavesRequest>,
    ) -> Result<Response<MeasureLeavesResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }

    async fn check_placements(
        &self,
        _request: Request<CheckPlacementsRequest>,
    ) -> Result<Response<CheckPlacementsResponse>, Status> {
        Err(Status::unimplemented("not needed by this test"))
    }
}

/// Starts a move on a fake worker. `serves` says whether the worker answers progress requests.
async fn moving(serves: bool) -> (Fixture, v1::Transaction) {
    let fixture = Fixture::open().await;
    let (gate, jobs_end) = watch::channel(true);
    let worker = FakeWorker::connect(&fixture, hello("a")).await.unwrap();
    if serves {
        let identity = OwnIdentity::default();
        identity.set(PeerIdentity {
            cluster_id: worker.welcome.cluster_id.clone(),
            epoch: worker.welcome.epoch,
            name: format!("worker/{}", hello("a").worker_id),
        });
        let service = WorkerDataServiceServer::with_interceptor(HalfDone, Guard::internal(secret(), identity));
        let (_, incoming) = fixture.network.host("a").listen(hello("a").address).await.unwrap();
        tokio::spawn(sdm_server::grpc::server().add_service(service).serve_with_incoming(incoming));
    }
    tokio::spawn(worker.complete_all(jobs_end));
    for domain in ["nfs1", "nfs2"] {
        fixture.make_domain(domain).await;
    }
    fixture.make_disk("web-01").await;
    gate.send_replace(false);
    let moving = fixture.move_disk("web-01", "nfs2", None).await.unwrap();
    (fixture, moving)
}

async fn jobs(fixture: &Fixture) -> Vec<v1::Job> {
    fixture.jobs().list_jobs(v1::ListJobsRequest::default()).await.unwrap().into_inner().items
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_job_shows_worker_progress() {
    let (fixture, moving) = moving(true).await;
    // A list leaves out the progress if the worker's answer is late.
    let listed = until("a list has the progress", async || jobs(&fixture).await.remove(0).progress).await;
    assert_eq!(listed.done_bytes, 1 << 19);
    let request = v1::WatchTransactionRequest { id: moving.id };
    let mut updates = fixture.transactions().watch_transaction(request).await.unwrap().into_inner();
    let seen = async {
        loop {
            if let Some(progress) = updates.message().await.unwrap().unwrap().progress {
                return progress;
            }
        }
    };
    let progress = tokio::time::timeout(TIMEOUT, seen).await.expect("progress is reported");
    assert_eq!((progress.done_bytes, progress.phase.as_str()), (1 << 19, "copy"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_worker_has_no_progress_and_blocks_nothing() {
    let (fixture, moving) = moving(false).await;
    let listed = jobs(&fixture).await;
    assert_eq!((listed.len(), listed[0].state.as_str(), &listed[0].progress), (1, "running", &None));
    assert_eq!(listed[0].transaction_id, moving.id);
}
