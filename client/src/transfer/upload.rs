//! Sends a file to the worker that runs an import.

use super::ContentHash;
use super::Hashing;
use super::Source;
use super::exchange::Counters;
use super::exchange::StreamError;
use super::exchange::task_failed;
use super::source_file::Part;
use crate::Error;
use crate::Link;
use crate::services;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::upload_request::Message;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Pieces that are read ahead of the stream, so that reading and sending overlap.
const PIECES_AHEAD: usize = 4;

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
    let digest_only = hashing == Hashing::DigestOnly
        && match client.get_transfer_features(v1::GetTransferFeaturesRequest {}).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => false,
            features => features?.into_inner().digest_only,
        };
    let stamp = source.stamp();
    let request = v1::GetUploadOffsetRequest { ticket: transfer.ticket.clone(), token: transfer.token.clone(), stamp };
    let offset = match client.get_upload_offset(request).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => 0,
        response => response?.into_inner().offset,
    };
    counters.done.store(offset, Ordering::Relaxed);
    let (pieces, stream) = mpsc::channel(PIECES_AHEAD);
    let open = v1::TransferOpen {
        ticket: transfer.ticket,
        token: transfer.token,
        file_size: source.size(),
        allocated_bytes: source.allocated_bytes(),
        digest_only,
        offset,
        stamp,
    };
    let mut reader = tokio::task::spawn_blocking(move || read_into(&source, open, &pieces, &counters.done));
    let call = client.upload(ReceiverStream::new(stream));
    tokio::pin!(call);
    let reader_failed = |error| task_failed("file reader", &error);
    // A read error takes precedence, because it causes whatever the worker reports. Returning drops the call, which
    // resets the stream.
    let (response, sent) = tokio::select! {
        // An early refusal ends the call and closes the channel, which stops the reader.
        response = &mut call => match response {
            // The reader of a stream may wait long for its next piece.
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

/// Reads the file into the channel. Returns `None` if the channel closes first.
fn read_into(
    source: &Source,
    open: v1::TransferOpen,
    pieces: &mpsc::Sender<v1::UploadRequest>,
    done: &AtomicU64,
) -> Result<Option<ContentHash>, Error> {
    let send = |message| pieces.blocking_send(v1::UploadRequest { message: Some(message) }).is_ok();
    let hashing = if open.digest_only { Hashing::DigestOnly } else { Hashing::WithBlake3 };
    let offset = open.offset;
    if !send(Message::Open(open)) {
        return Ok(None);
    }
    let mut sent = None;
    source.read_from(offset, hashing, |part| {
        let Some(part) = part.after(offset) else { return !pieces.is_closed() };
        let (message, position) = match part {
            Part::Data(offset, data) => {
                let position = offset + data.len() as u64;
                (Message::Piece(v1::Piece { offset, data, hole_bytes: 0 }), position)
            }
            Part::Hole(offset, hole_bytes) => {
                let piece = v1::Piece { offset, data: bytes::Bytes::new(), hole_bytes };
                (Message::Piece(piece), offset + hole_bytes)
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
    })?;
    Ok(sent)
}
