//! Receives an image from the worker that runs an export, and verifies its size and hash.

use super::Checksums;
use super::Hashing;
use super::LogicalHash;
use super::exchange::Counters;
use super::exchange::StreamError;
use super::exchange::task_failed;
use crate::Error;
use crate::Link;
use crate::services;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::download_response::Message;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tonic::Streaming;

/// Messages that are received ahead of the writer.
const PIECES_AHEAD: usize = 4;

/// A long hole is passed on in steps, so that a sink that writes zeros shows progress.
const HOLE_STEP_BYTES: u64 = 256 << 20;

/// The destination of an export. The methods may block. The sink of a failed attempt is dropped.
pub trait ImageSink: Send + 'static {
    /// Writes `bytes` at `offset`. Offsets increase and stay within the image size.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error>;

    /// Says that the image is zeros from the end of the previous call up to `end`. Together with `write_at`, it covers
    /// the whole image in order. A sink that starts as zeros has nothing to do.
    fn zero_until(&mut self, _end: u64) -> Result<(), Error> {
        Ok(())
    }

    /// Makes the image durable. Called once, after the image is verified.
    fn sync(&mut self) -> Result<(), Error>;
}

/// A complete, verified and durable image.
#[derive(Debug)]
pub struct Downloaded<S> {
    /// The sink that holds the image.
    pub sink: S,
    /// The size in bytes.
    pub bytes: u64,
    /// The checksums of the content.
    pub hash: Checksums,
}

pub(super) async fn download<S: ImageSink>(
    link: Link,
    transfer: v1::Transfer,
    create: impl FnOnce(u64) -> Result<S, Error> + Send + 'static,
    hashing: Hashing,
    counters: Arc<Counters>,
) -> Result<Downloaded<S>, StreamError> {
    counters.done.store(0, Ordering::Relaxed);
    let digest_only = hashing == Hashing::DigestOnly;
    let request = v1::DownloadRequest { ticket: transfer.ticket, token: transfer.token, digest_only };
    let mut stream = services::transfers(link).download(request).await?.into_inner();
    let (size, hashing) = match stream.message().await?.and_then(|response| response.message) {
        Some(Message::Open(open)) => (open.file_size, if open.digest_only { hashing } else { Hashing::WithBlake3 }),
        Some(_) => return Err(invalid("the header is missing").into()),
        None => return Err(StreamError::Broken("the worker closed the stream without sending data".to_owned())),
    };
    counters.total.store(size, Ordering::Relaxed);
    let (messages, queue) = mpsc::channel(PIECES_AHEAD);
    let writer = tokio::task::spawn_blocking(move || write_from(queue, create(size)?, size, hashing, &counters));
    let received = receive(&mut stream, messages).await;
    // A write error also stops the receiver, so it takes precedence.
    match writer.await.map_err(|error| task_failed("file writer", &error))?? {
        Some(image) => Ok(image),
        None => Err(received.err().unwrap_or_else(|| StreamError::Broken("the stream ended early".to_owned()))),
    }
}

async fn receive(
    stream: &mut Streaming<v1::DownloadResponse>,
    messages: mpsc::Sender<Message>,
) -> Result<(), StreamError> {
    while let Some(response) = stream.message().await? {
        let Some(message) = response.message else { continue };
        if messages.send(message).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Writes the queued messages to the sink. Returns `None` if the stream ended before its last message.
fn write_from<S: ImageSink>(
    mut queue: mpsc::Receiver<Message>,
    mut sink: S,
    size: u64,
    hashing: Hashing,
    counters: &Counters,
) -> Result<Option<Downloaded<S>>, Error> {
    let mut hash = LogicalHash::new(hashing);
    let end_of = |offset: u64, length: u64| {
        let end = offset.checked_add(length).filter(|end| *end <= size);
        end.ok_or_else(|| invalid(format!("{length} bytes at offset {offset} exceed the size of {size}")))
    };
    while let Some(message) = queue.blocking_recv() {
        match message {
            Message::Piece(piece) if piece.hole_bytes > 0 => {
                hole_until(end_of(piece.offset, piece.hole_bytes)?, &mut hash, &mut sink, counters)?;
            }
            Message::Piece(piece) => {
                end_of(piece.offset, piece.data.len() as u64)?;
                hole_until(piece.offset, &mut hash, &mut sink, counters)?;
                hash.data(piece.offset, &piece.data).map_err(invalid)?;
                sink.write_at(piece.offset, &piece.data)?;
            }
            Message::End(end) => {
                hole_until(size, &mut hash, &mut sink, counters)?;
                let hash = verify(&hash, size, &end)?;
                sink.sync()?;
                counters.done.store(size, Ordering::Relaxed);
                return Ok(Some(Downloaded { sink, bytes: size, hash }));
            }
            Message::Open(_) => return Err(invalid("the header was sent twice")),
        }
        counters.done.store(hash.position(), Ordering::Relaxed);
    }
    Ok(None)
}

fn hole_until(end: u64, hash: &mut LogicalHash, sink: &mut impl ImageSink, counters: &Counters) -> Result<(), Error> {
    while hash.position() != end {
        let next = end.min(hash.position().saturating_add(HOLE_STEP_BYTES));
        hash.hole_until(next).map_err(invalid)?;
        sink.zero_until(next)?;
        counters.done.store(next, Ordering::Relaxed);
    }
    Ok(())
}

fn verify(hash: &LogicalHash, size: u64, end: &v1::TransferEnd) -> Result<Checksums, Error> {
    if end.file_size != size {
        let message = format!("the worker announced {size} bytes and sent {}", end.file_size);
        return Err(Error::protocol(Reason::TransferDamaged, message));
    }
    let hash = hash.finish();
    if hash.matches(&end.blake3, &end.digest) != Some(true) {
        let message = format!("the received data has {hash}, which differs from the worker's checksum");
        return Err(Error::protocol(Reason::TransferDamaged, message));
    }
    Ok(hash)
}

fn invalid(why: impl Display) -> Error {
    Error::protocol(Reason::TransferDamaged, format!("the worker's stream is invalid: {why}"))
}
