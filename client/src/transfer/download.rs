//! Receives an image from the worker that runs an export, and verifies its size and hash.

use super::Checksums;
use super::Hashing;
use super::LogicalHash;
use super::exchange::Counters;
use super::exchange::StreamError;
use super::exchange::task_failed;
use super::offer::Offer;
use super::offer::reopen_for_worker;
use crate::Error;
use crate::Link;
use crate::services;
use rustix::fs::OFlags;
use sdm_proto::net::file_offer::FileReport;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::download_response::Message;
use std::fmt::Display;
use std::fs::File;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

/// Messages that are received ahead of the writer.
const CHUNKS_AHEAD: usize = 4;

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

    /// The regular file that holds the image at its offsets, if it starts as zeros. A worker on this host then writes
    /// whole blocks of 4 KiB to it. The sink gets only the other data, and no holes.
    fn file(&self) -> Option<BorrowedFd<'_>> {
        None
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
    let offer = Offer::new().ok();
    let file_offer = offer.as_ref().map(Offer::to_wire).unwrap_or_default();
    let request = v1::DownloadRequest { ticket: transfer.ticket, token: transfer.token, digest_only, file_offer };
    let mut stream = services::transfers(link).download(request).await?.into_inner();
    let (size, hashing) = match stream.message().await?.and_then(|response| response.message) {
        Some(Message::Open(open)) => (open.file_size, if open.digest_only { hashing } else { Hashing::WithBlake3 }),
        Some(_) => return Err(invalid("the header is missing").into()),
        None => return Err(StreamError::Broken("the worker closed the stream without sending data".to_owned())),
    };
    counters.total.store(size, Ordering::Relaxed);
    let (messages, queue) = mpsc::channel(CHUNKS_AHEAD);
    let (created, file) = oneshot::channel();
    let is_passed = Arc::new(AtomicBool::new(false));
    let passing = pass(offer, file, Arc::clone(&is_passed), Arc::clone(&counters));
    let _passing = AbortOnDropHandle::new(tokio::spawn(passing));
    let writer = tokio::task::spawn_blocking(move || {
        let sink = create(size)?;
        _ = created.send(sink.file().and_then(|file| reopen_for_worker(file, OFlags::WRONLY)));
        write_from(queue, sink, size, hashing, &is_passed, &counters)
    });
    let received = receive(&mut stream, messages).await;
    // A write error also stops the receiver, so it takes precedence.
    match writer.await.map_err(|error| task_failed("file writer", &error))?? {
        Some(image) => Ok(image),
        None => Err(received.err().unwrap_or_else(|| StreamError::Broken("the stream ended early".to_owned()))),
    }
}

/// Offers the sink's file. The worker omits nothing from the stream before its first report is acknowledged.
async fn pass(
    offer: Option<Offer>,
    file: oneshot::Receiver<Option<File>>,
    is_passed: Arc<AtomicBool>,
    counters: Arc<Counters>,
) {
    let (Some(offer), Ok(Some(file))) = (offer, file.await) else { return };
    let observe = |report: FileReport| {
        is_passed.store(true, Ordering::Release);
        counters.done.store(report.position, Ordering::Relaxed);
    };
    offer.pass(file, observe).await;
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
    is_passed: &AtomicBool,
    counters: &Counters,
) -> Result<Option<Downloaded<S>>, Error> {
    let mut hash = LogicalHash::new(hashing);
    let end_of = |offset: u64, length: u64| {
        let end = offset.checked_add(length).filter(|end| *end <= size);
        end.ok_or_else(|| invalid(format!("{length} bytes at offset {offset} exceed the size of {size}")))
    };
    while let Some(message) = queue.blocking_recv() {
        // The worker has then hashed and written the data itself.
        let is_passed = is_passed.load(Ordering::Acquire);
        match message {
            Message::Piece(chunk) if is_passed => {
                end_of(chunk.offset, chunk.data.len() as u64)?;
                sink.write_at(chunk.offset, &chunk.data)?;
                continue;
            }
            Message::Piece(chunk) if chunk.hole_bytes > 0 => {
                hole_until(end_of(chunk.offset, chunk.hole_bytes)?, &mut hash, &mut sink, counters)?;
            }
            Message::Piece(chunk) => {
                end_of(chunk.offset, chunk.data.len() as u64)?;
                hole_until(chunk.offset, &mut hash, &mut sink, counters)?;
                hash.data(chunk.offset, &chunk.data).map_err(invalid)?;
                sink.write_at(chunk.offset, &chunk.data)?;
            }
            Message::End(end) => {
                let hash = if is_passed {
                    let stated = sdm_proto::order::Checksums::from_wire(&end.blake3, &end.digest);
                    stated
                        .and_then(|stated| Checksums::of_worker(stated, hashing))
                        .ok_or_else(|| invalid("a checksum is missing"))?
                } else {
                    hole_until(size, &mut hash, &mut sink, counters)?;
                    verify(&hash, size, &end)?
                };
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
