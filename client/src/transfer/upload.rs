//! Sends a file to the worker that runs an import.

use super::Checksums;
use super::ContentHash;
use super::Hashing;
use super::Source;
use super::exchange::Counters;
use super::exchange::StreamError;
use super::exchange::task_failed;
use super::offer::Offer;
use super::source_file::Part;
use crate::Error;
use crate::Link;
use crate::services;
use sdm_proto::limits;
use sdm_proto::net::file_offer::FileReport;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::upload_request::Message;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Chunks that are read ahead of the stream, so that reading and sending overlap.
const CHUNKS_AHEAD: usize = 4;

/// Sends the file, and returns its hashes after the worker has verified it and made it durable.
pub(super) async fn upload(
    link: Link,
    transfer: v1::Transfer,
    source: impl Into<Source>,
    hashing: Hashing,
    counters: Arc<Counters>,
) -> Result<ContentHash, StreamError> {
    let source = source.into();
    if let Some(result) = source.exhausted(&transfer.token) {
        return Ok(result?);
    }
    source.require_support(&link).await?;
    let may_block = matches!(source, Source::Stream(_));
    let mut client = services::transfers(link).max_encoding_message_size(limits::MESSAGE_BYTES_MAX);
    let mut offer = match &source {
        Source::File(file) => file.for_worker().and_then(|file| Some((Offer::new().ok()?, file))),
        Source::Stream(_) => None,
    };
    let file_offer = offer.as_ref().map(|(offer, _)| offer.to_wire()).unwrap_or_default();
    let request = v1::GetTransferFeaturesRequest { file_offer: file_offer.clone() };
    let features = match client.get_transfer_features(request).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => v1::GetTransferFeaturesResponse::default(),
        features => features?.into_inner(),
    };
    let digest_only = hashing == Hashing::DigestOnly && features.digest_only;
    let stamp = source.stamp();
    let request = v1::GetUploadOffsetRequest { ticket: transfer.ticket.clone(), token: transfer.token.clone(), stamp };
    let offset = match client.get_upload_offset(request).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => 0,
        response => response?.into_inner().offset,
    };
    counters.done.store(offset, Ordering::Relaxed);
    // A resumed upload is streamed, because its checksum must also cover what the worker already has.
    let is_resumed = offset != 0;
    if is_resumed || !features.reaches_file_offer {
        offer = None;
    }
    let (chunks, stream) = mpsc::channel(CHUNKS_AHEAD);
    let open = v1::TransferOpen {
        ticket: transfer.ticket,
        token: transfer.token,
        file_size: source.size(),
        allocated_bytes: source.allocated_bytes(),
        digest_only,
        offset,
        stamp,
        file_offer: if offer.is_some() { file_offer } else { bytes::Bytes::new() },
    };
    let hashing = if digest_only { Hashing::DigestOnly } else { Hashing::WithBlake3 };
    // An empty channel has room for one.
    _ = chunks.try_send(v1::UploadRequest { message: Some(Message::Open(open)) });
    let reader = async move {
        let mut report = FileReport { position: offset, ..FileReport::default() };
        if let Some((offer, file)) = offer {
            let passing = offer.pass(file, |newest| {
                counters.done.store(newest.position, Ordering::Relaxed);
                report = newest;
            });
            tokio::select! {
                () = passing => {}
                () = chunks.closed() => return Ok(Ok(None)),
            }
        }
        tokio::task::spawn_blocking(move || read_into(&source, report, hashing, &chunks, &counters.done)).await
    };
    let call = client.upload(ReceiverStream::new(stream));
    tokio::pin!(call, reader);
    let reader_failed = |error| task_failed("file reader", &error);
    // A read error takes precedence, because it causes whatever the worker reports. Returning drops the call, which
    // resets the stream.
    let (response, sent) = tokio::select! {
        // An early refusal ends the call and closes the channel, which stops the reader.
        response = &mut call => match response {
            // The reader of a stream may wait long for its next chunk.
            Err(status) if may_block => return Err(status.into()),
            response => (response, reader.await.map_err(reader_failed)??),
        },
        read = &mut reader => {
            let sent = read.map_err(reader_failed)??;
            (call.await, sent)
        }
    };
    let response = response?.into_inner();
    match sent {
        // The worker pads a raw file to a multiple of 4 KiB.
        Some(hash) if hash.matches(&response.blake3, &response.digest) == Some(true) => Ok(hash),
        Some(hash) => {
            let message = format!("the sent data has {}, which differs from the worker's checksum", hash.file);
            Err(Error::protocol(Reason::TransferDamaged, message).into())
        }
        None => Err(StreamError::Broken("the worker closed the stream before the end of the file".to_owned())),
    }
}

/// Reads what the worker does not have yet into the channel. Returns `None` if the channel closes first.
fn read_into(
    source: &Source,
    report: FileReport,
    hashing: Hashing,
    chunks: &mpsc::Sender<v1::UploadRequest>,
    done: &AtomicU64,
) -> Result<Option<ContentHash>, Error> {
    let send = |message| chunks.blocking_send(v1::UploadRequest { message: Some(message) }).is_ok();
    let offset = report.position;
    let mut sent = None;
    let mut take = |part: Part| {
        let Some(part) = part.after(offset) else { return !chunks.is_closed() };
        let (message, position) = match part {
            Part::Data(offset, data) => {
                let position = offset + data.len() as u64;
                (Message::Piece(v1::Piece { offset, data, hole_bytes: 0 }), position)
            }
            Part::Hole(offset, hole_bytes) => {
                let chunk = v1::Piece { offset, data: bytes::Bytes::new(), hole_bytes };
                (Message::Piece(chunk), offset + hole_bytes)
            }
            Part::End(hash) => {
                let [blake3, digest] = [hash.file.blake3, Some(hash.file.digest)]
                    .map(|hash| hash.map(|hash| hash.as_bytes().to_vec().into()).unwrap_or_default());
                let accepted = send(Message::End(v1::TransferEnd { file_size: hash.bytes, blake3, digest }));
                sent = accepted.then_some(hash);
                return accepted;
            }
        };
        let accepted = send(message);
        done.store(position, Ordering::Relaxed);
        accepted
    };
    match (source, Checksums::of_worker(report.checksums, hashing)) {
        (Source::File(file), Some(hash)) => {
            file.check_unchanged()?;
            take(Part::End(ContentHash { bytes: file.size(), file: hash, padded: hash }));
        }
        (Source::File(_) | Source::Stream(_), _) => source.read_from(offset, hashing, take)?,
    }
    Ok(sent)
}
