//! Sends and receives snapshot files in chunks. A transfer may be slow, but it fails when it stalls. A checksum on each
//! chunk detects corruption early, and the hash of the entire file is verified at the end.

use super::convert;
use super::service::newer;
use crate::consensus::peers::PeerChannel;
use crate::consensus::peers::unreachable;
use futures_util::Stream;
use futures_util::StreamExt;
use openraft::errors::StreamingError;
use openraft::raft::SnapshotResponse;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::install_snapshot_request::Message;
use sdm_proto::wire::internal::v1::raft_service_client::RaftServiceClient;
use sdm_raft_store::SnapshotDirectory;
use sdm_raft_store::SnapshotFile;
use sdm_raft_store::SnapshotReceiver;
use sdm_raft_store::TypeConfig;
use sdm_raft_store::Vote;
use sdm_raft_store::snapshot::SnapshotError;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::Streaming;

/// The timeout for one chunk.
const STALL_TIME: Duration = Duration::from_secs(10);

const CHUNKS_WAITING: usize = 4;

fn request_of(message: Message) -> wire::InstallSnapshotRequest {
    let chunk_crc32c = match &message {
        Message::Chunk(bytes) => Some(crc32c::crc32c(bytes)),
        Message::Header(_) | Message::End(_) => None,
    };
    wire::InstallSnapshotRequest { message: Some(message), chunk_crc32c }
}

/// Sends a chunk once the connection has room.
async fn send_chunk(requests: &mpsc::Sender<wire::InstallSnapshotRequest>, message: Message) -> Result<(), String> {
    match tokio::time::timeout(STALL_TIME, requests.send(request_of(message))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err("the connection is closed".to_owned()),
        Err(_) => Err(format!("the peer accepted no data for {STALL_TIME:?}")),
    }
}

/// Sends the file in chunks. Ends early if the peer disconnects or stalls.
async fn feed(
    file: &SnapshotFile,
    header: wire::SnapshotHeader,
    requests: mpsc::Sender<wire::InstallSnapshotRequest>,
) -> Result<(), String> {
    send_chunk(&requests, Message::Header(header)).await?;
    let mut chunks = std::pin::pin!(file.chunks(limits::CHUNK_BYTES));
    while let Some(chunk) = chunks.next().await {
        send_chunk(&requests, Message::Chunk(chunk.map_err(|error| format!("reading the snapshot: {error}"))?)).await?;
    }
    send_chunk(&requests, Message::End(wire::SnapshotEnd { blake3: file.hash().to_vec().into() })).await
}

/// Sends a snapshot and waits until the peer has installed it.
pub(crate) async fn send(
    mut client: RaftServiceClient<PeerChannel>,
    peer: &str,
    vote: Vote,
    file: &SnapshotFile,
    time: Duration,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let failed = |reason: String| StreamingError::Unreachable(unreachable(format!("{peer}: {reason}")));
    let meta = file.meta();
    let header = wire::SnapshotHeader {
        vote: Some(convert::vote(&vote)),
        last_log_id: meta.last_log_id.as_ref().map(convert::log_id),
        last_membership: convert::stored_membership(&meta.last_membership).map_err(|e| failed(e.to_string()))?.into(),
        file_bytes: file.length(),
    };
    tracing::info!(event = "snapshot_sending", peer, bytes = file.length(), "sending a snapshot");
    let (requests, receiver) = mpsc::channel(CHUNKS_WAITING);
    let transfer = async {
        let mut call = std::pin::pin!(client.install_snapshot(ReceiverStream::new(receiver)));
        // The call ends only when the peer has all chunks, so both must run concurrently.
        let fed = tokio::select! {
            fed = feed(file, header, requests) => fed,
            answer = &mut call => return answer.map_err(|status| status.message().to_owned()),
        };
        let answer = match &fed {
            Ok(()) => call.await,
            // The feeder has dropped its sender. The peer reports a truncated stream, or never answers.
            Err(reason) => match tokio::time::timeout(STALL_TIME, call).await {
                Ok(answer) => answer,
                Err(_) => return Err(reason.clone()),
            },
        };
        answer.map_err(|status| match fed {
            Ok(()) => status.message().to_owned(),
            Err(reason) => format!("{reason} ({})", status.message()),
        })
    };
    let response = match tokio::time::timeout(time, transfer).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(reason)) => return Err(failed(reason)),
        Err(_) => return Err(failed(format!("not installed within {time:?}"))),
    };
    let vote = convert::read_vote(response.vote.as_ref()).map_err(|error| failed(error.to_string()))?;
    Ok(SnapshotResponse::new(vote))
}

fn broken(reason: impl Into<String>) -> Refusal {
    Refusal::new(Class::Aborted, Reason::SnapshotBroken, reason).hint("the sender retries automatically")
}

/// Returns the request's message after verifying its chunk.
fn checked(request: wire::InstallSnapshotRequest) -> Result<Message, Refusal> {
    let message = request.message.ok_or_else(|| broken("received an empty snapshot message"))?;
    match (&message, request.chunk_crc32c) {
        (Message::Chunk(bytes), sum) if sum != Some(crc32c::crc32c(bytes)) => {
            Err(broken("a snapshot chunk failed its checksum"))
        }
        _ => Ok(message),
    }
}

async fn next<S>(stream: &mut S) -> Result<Message, Refusal>
where
    S: Stream<Item = Result<wire::InstallSnapshotRequest, Status>> + Unpin,
{
    match tokio::time::timeout(STALL_TIME, stream.next()).await {
        Ok(Some(Ok(request))) => checked(request),
        Ok(None) => Err(broken("the snapshot ended early")),
        Ok(Some(Err(status))) => Err(broken(format!("the snapshot transfer failed: {}", status.message()))),
        Err(_) => Err(broken(format!("no snapshot data arrived for {STALL_TIME:?}"))),
    }
}

/// Attributes the error to this member's disk, its older version, or the sender.
fn receive_error(error: SnapshotError) -> Refusal {
    match error {
        SnapshotError::Io(error) => {
            Refusal::new(Class::Internal, Reason::SnapshotNotStored, format!("the snapshot cannot be stored: {error}"))
                .hint(
                    "free space on the file system of the member's data directory, or check its disk; the \
                         sender retries automatically",
                )
        }
        error if error.is_newer() => newer(error.to_string()),
        error => broken(error.to_string()),
    }
}

/// Receives a snapshot into a temporary file and verifies it end to end.
pub(crate) async fn receive(
    dir: &SnapshotDirectory,
    mut stream: Streaming<wire::InstallSnapshotRequest>,
) -> Result<(Vote, SnapshotFile), Refusal> {
    let Message::Header(header) = next(&mut stream).await? else {
        return Err(broken("the snapshot does not start with a header"));
    };
    let vote = convert::read_vote(header.vote.as_ref()).map_err(|error| broken(error.to_string()))?;
    let mut receiver =
        SnapshotReceiver::begin(dir, header.file_bytes).await.map_err(|error| receive_error(error.into()))?;
    loop {
        match next(&mut stream).await? {
            Message::Chunk(bytes) => receiver.append(bytes).await.map_err(receive_error)?,
            Message::Header(_) => return Err(broken("the snapshot has a second header")),
            Message::End(end) => {
                let hash: [u8; 32] =
                    end.blake3.as_ref().try_into().map_err(|_| broken("the snapshot hash must be 32 bytes long"))?;
                let file = receiver.finish(hash).await.map_err(receive_error)?;
                let announced = header.last_log_id.as_ref().map(convert::read_log_id);
                if file.meta().last_log_id != announced {
                    return Err(broken("the snapshot does not match its header"));
                }
                return Ok((vote, file));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn only_stalled_transfer_times_out_at_both_ends() {
        let chunk = || Message::Chunk(Bytes::from_static(b"rows"));
        let (requests, mut taken) = mpsc::channel(1);
        let begun = Instant::now();
        let reader = async {
            for _ in 0..3 {
                tokio::time::sleep(STALL_TIME * 9 / 10).await;
                taken.recv().await.unwrap();
            }
        };
        let sender = async {
            for _ in 0..4 {
                send_chunk(&requests, chunk()).await.unwrap();
            }
        };
        tokio::join!(reader, sender);
        assert!(begun.elapsed() > STALL_TIME * 2, "it may be long");
        let begun = Instant::now();
        let why = send_chunk(&requests, chunk()).await.unwrap_err();
        assert!(why.contains("accepted no data") && begun.elapsed() >= STALL_TIME, "{why}");
        let mut silent = futures_util::stream::pending();
        let why = next(&mut silent).await.unwrap_err();
        assert!(why.message.as_str().contains("no snapshot data arrived"), "{why}");
    }

    #[test]
    fn a_chunk_with_a_wrong_or_missing_checksum_is_refused() {
        let chunk = || Message::Chunk(Bytes::from_static(b"rows"));
        assert_eq!(checked(request_of(chunk())).ok(), Some(chunk()));
        let mut changed = request_of(chunk());
        changed.message = Some(Message::Chunk(Bytes::from_static(b"rowz")));
        assert_eq!(checked(changed).map_err(|refusal| refusal.reason), Err("SNAPSHOT_BROKEN".into()));
        assert!(checked(wire::InstallSnapshotRequest { message: Some(chunk()), chunk_crc32c: None }).is_err());
    }
}
