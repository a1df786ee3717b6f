//! The client side of a pull: reads a placement's volumes from the source worker. A broken stream ends the attempt, and
//! the cluster decides whether to retry.

use super::chunks;
use super::lanes::LANES;
use super::lanes::LANES_HEADER;
use super::lanes::PullLanes;
use super::pull_codec;
use super::pull_codec::PullStream;
use crate::process::ChunkSender;
use futures_util::future::try_join_all;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::SpeedLimit;
use sdm_host_io::order::silence;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::limits;
use sdm_proto::net;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::WORKER_PORT_HINT;
use sdm_proto::runtime::Clock;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1::PullRequest;
use sdm_proto::wire::internal::v1::pull_response;
use sdm_proto::wire::internal::v1::worker_data_service_client::WorkerDataServiceClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tower::util::MapResponse;

/// How long the source may be unreachable or not know the ticket. The two workers receive their assignments at
/// different times.
const OPEN_TIMEOUT_MS: u64 = 15_000;

/// Time between two tries.
const OPEN_RETRY_MS: u64 = 250;

/// How long the source may send nothing. It syncs the source file before the first chunk, which can be slow.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// The response header of a source that continues at the requested point.
pub(super) const RESUMES_HEADER: &str = "sdm-resumes";

/// Pulls from other workers.
#[derive(Clone)]
pub(crate) struct PullClient {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) secret: ClusterSecret,
    pub(crate) identity: OwnIdentity,
    pub(crate) clock: Arc<dyn Clock>,
}

/// Maps a transient error to `SOURCE_UNREACHABLE`, and keeps the source's own refusals.
fn lost(address: &str, refusal: Refusal) -> Refusal {
    let transient = matches!(refusal.class, Class::Unavailable | Class::Timeout | Class::Internal | Class::Aborted);
    if !transient || refusal.reason == Reason::ResumeFailed {
        return refusal;
    }
    let message = format!("cannot read from the source worker at {address}: {}", refusal.message);
    Refusal::new(Class::Unavailable, Reason::SourceUnreachable, message).hint(refusal.hint)
}

impl PullClient {
    /// Opens the stream; tries again while the source is not ready. Returns `resume` if the stream continues there.
    pub(crate) async fn open(
        &self,
        address: &str,
        token: &str,
        ticket: &[u8],
        resume: Option<ResumePoint>,
    ) -> Result<(PullLanes, Option<ResumePoint>), Refusal> {
        let give_up_ms = self.clock.now_ms() + OPEN_TIMEOUT_MS;
        let mut request = PullRequest {
            token: token.to_owned(),
            ticket: ticket.to_vec().into(),
            digest_only: true,
            resume_point: resume.clone().unwrap_or_default().encode().unwrap_or_default().into(),
            lanes: LANES,
            lane: 0,
        };
        loop {
            let refusal = match self.open_lane(address, request.clone()).await {
                Ok((first, headers)) => match self.open_other_lanes(address, &request, &headers).await {
                    Ok(others) => {
                        let resume = if headers.contains_key(RESUMES_HEADER) { resume } else { None };
                        return Ok((PullLanes::new(first, others), resume));
                    }
                    // A firewall may limit the connections of a host.
                    Err(refusal) => {
                        tracing::warn!(address, %refusal, "cannot open all connections of a transfer; using only one");
                        request.lanes = 1;
                        continue;
                    }
                },
                Err(refusal) => refusal,
            };
            let now_ms = self.clock.now_ms();
            if refusal.class != Class::Unavailable || now_ms >= give_up_ms {
                return Err(refusal);
            }
            self.clock.sleep_until(now_ms + OPEN_RETRY_MS).await;
        }
    }

    /// `headers` are those of the first lane's response. An older source has no other lanes.
    async fn open_other_lanes(
        &self,
        address: &str,
        request: &PullRequest,
        headers: &MetadataMap,
    ) -> Result<Vec<PullStream>, Refusal> {
        let lanes = if headers.contains_key(LANES_HEADER) { request.lanes } else { 1 };
        let opening = (1..lanes).map(|lane| self.open_lane(address, PullRequest { lane, ..request.clone() }));
        Ok(try_join_all(opening).await?.into_iter().map(|(stream, _)| stream).collect())
    }

    /// Sends a request on a new connection, and returns the messages and the headers of its response.
    async fn open_lane(&self, address: &str, request: PullRequest) -> Result<(PullStream, MetadataMap), Refusal> {
        let channel = net::worker_channel(&self.transport, address)
            .map_err(|error| Refusal::new(Class::Unavailable, Reason::SourceUnreachable, error.to_string()))?;
        let credentials = CallCredentials::internal(self.secret.clone(), self.identity.clone(), String::new());
        let channel = MapResponse::new(channel, pull_codec::detach_body);
        let mut client = WorkerDataServiceClient::with_interceptor(channel, credentials);
        let opened = tokio::time::timeout(limits::CALL_TIMEOUT, client.pull(request))
            .await
            .unwrap_or_else(|_| Err(Status::unavailable("the request timed out")));
        match opened {
            Ok(response) => {
                let (headers, _, mut extensions) = response.into_parts();
                Ok((PullStream::new(&mut extensions), headers))
            }
            Err(status) if net::is_connect_failure(&status) => {
                Err(lost(address, from_status(&status).hint(WORKER_PORT_HINT)))
            }
            Err(status) => Err(lost(address, from_status(&status))),
        }
    }

    /// Forwards chunks from the stream to an order until all volumes are complete. The first `complete` are
    /// not sent.
    ///
    /// # Errors
    /// The stream broke or is invalid. It is not an error here if the order stops accepting chunks: the order's outcome
    /// gives the reason.
    pub(crate) async fn carry(
        &self,
        address: &str,
        mut stream: PullLanes,
        volumes: &[String],
        mut complete: usize,
        to: &ChunkSender,
        speed_limit: &watch::Receiver<SpeedLimit>,
    ) -> Result<(), Refusal> {
        while complete < volumes.len() {
            // The source has the same speed limit.
            let received = tokio::select! {
                biased;
                received = stream.message() => received,
                () = silence(speed_limit.clone(), SILENCE_MAX, tokio::time::sleep) => {
                    Err(Status::unavailable("timed out waiting for data"))
                }
            };
            let message =
                received.map_err(|status| lost(address, from_status(&status)))?.and_then(|message| message.message);
            let chunk = match message {
                Some(pull_response::Message::Volume(volume)) => {
                    if volumes.get(complete) != Some(&volume.volume_id) {
                        return Err(chunks::invalid(format!("unexpected volume {}", volume.volume_id)));
                    }
                    let ordinal = u32::try_from(complete).unwrap_or(u32::MAX);
                    Chunk::Open { ordinal, bytes: volume.file_size, digest_only: volume.digest_only }
                }
                Some(pull_response::Message::Piece(chunk)) => chunks::chunk(chunk)?,
                Some(pull_response::Message::Mark(mark)) => chunks::mark(mark)?,
                Some(pull_response::Message::End(end)) => {
                    complete += 1;
                    chunks::end(&end)?
                }
                None => {
                    let ended = Refusal::new(Class::Unavailable, Reason::SourceUnreachable, "the stream ended early");
                    return Err(lost(address, ended));
                }
            };
            if to.send(chunk).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }
}
