//! Reads ranges of a disk from the worker that runs an export with `ranges`.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use sdm_proto::net::file_offer::RangeHeader;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::download_response::Message;
use tokio::io::AsyncReadExt;
use tokio::sync::Mutex;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;

use super::exchange::Counters;
use super::exchange::StreamError;
use super::exchange::run;
use super::offer::Offer;
use crate::Cluster;
use crate::Error;
use crate::Link;
use crate::services;

/// The longest range of one read.
pub const RANGE_BYTES_MAX: u32 = 1 << 20;
/// Reads that wait for a stream.
const QUEUED_MAX: usize = 16;

/// What is known about a disk without reading it. The ranges ascend, and do not touch each other.
#[derive(Debug, Default)]
pub struct DiskMaps {
    /// The disk's size in bytes.
    pub size: u64,
    /// The ranges that read as zeros.
    pub zeros: Vec<Range<u64>>,
    /// The ranges that have not changed since the earlier snapshot. Empty if the export names none.
    pub unchanged: Vec<Range<u64>>,
}

type Request = (v1::ReadRequest, oneshot::Sender<Bytes>);

/// Reads from an export. The export commits when all clones are dropped.
#[derive(Clone, Debug)]
pub struct RangeReader {
    requests: mpsc::Sender<Request>,
    maps: watch::Receiver<Option<Arc<DiskMaps>>>,
}

impl RangeReader {
    /// Waits for the maps. `None` if the export has ended.
    pub async fn maps(&self) -> Option<Arc<DiskMaps>> {
        self.maps.clone().wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Reads a range within the disk, and repeats that if the stream breaks. `None` if the export has ended.
    pub async fn read(&self, offset: u64, length: u32) -> Option<Bytes> {
        loop {
            let (answer, answered) = oneshot::channel();
            self.requests.send((v1::ReadRequest { offset, length, ..Default::default() }, answer)).await.ok()?;
            if let Ok(bytes) = answered.await {
                return Some(bytes);
            }
        }
    }
}

/// Returns a reader for an export transaction, and the future that serves it until the transaction ends.
pub fn read_ranges(
    cluster: &Cluster,
    txn: v1::Transaction,
) -> (RangeReader, impl Future<Output = Result<v1::Transaction, Error>>) {
    let (requests, queue) = mpsc::channel(QUEUED_MAX);
    let (publish, maps) = watch::channel(None);
    let queue = Arc::new(Mutex::new(queue));
    let start = move |transfer: v1::Transfer| {
        let link = cluster.worker(&transfer.address);
        let queue = queue.clone();
        let publish = publish.clone();
        async move { serve(link?, transfer, queue, publish).await }
    };
    let serving = async move { Ok(run(cluster, txn, &Counters::default(), start, |_| {}).await?.0) };
    (RangeReader { requests, maps }, serving)
}

/// The requests that the worker has not answered yet, oldest first.
#[derive(Default)]
struct Unanswered(std::sync::Mutex<VecDeque<Request>>);

impl Unanswered {
    fn requests(&self) -> MutexGuard<'_, VecDeque<Request>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer(&self, offset: u64, data: Bytes) -> Result<(), StreamError> {
        let (request, answer) = self.requests().pop_front().ok_or_else(broken)?;
        if offset != request.offset || data.len() != request.length as usize {
            return Err(broken());
        }
        _ = answer.send(data);
        Ok(())
    }
}

fn broken() -> StreamError {
    StreamError::Broken("the worker's stream ended early or is invalid".to_owned())
}

async fn serve(
    link: Link,
    transfer: v1::Transfer,
    queue: Arc<Mutex<mpsc::Receiver<Request>>>,
    publish: watch::Sender<Option<Arc<DiskMaps>>>,
) -> Result<(), StreamError> {
    let offer = Offer::new().ok();
    let file_offer = offer.as_ref().map(Offer::to_wire).unwrap_or_default();
    let first = v1::ReadRequest { ticket: transfer.ticket, token: transfer.token, file_offer, ..Default::default() };
    let unanswered = Unanswered::default();
    tokio::select! {
        ended = stream(link, first, &queue, publish, &unanswered) => ended,
        Err(error) = receive_on_socket(offer, &unanswered) => Err(error),
    }
}

/// Receives the answers of a worker on this host. When that worker leaves, the stream tells why.
async fn receive_on_socket(offer: Option<Offer>, unanswered: &Unanswered) -> Result<(), StreamError> {
    let Some(offer) = offer else { return Ok(()) };
    let Ok(mut socket) = offer.accept(None).await else { return Ok(()) };
    let mut header = [0; RangeHeader::BYTES];
    while socket.read_exact(&mut header).await.is_ok() {
        let RangeHeader { offset, length } = RangeHeader::decode(&header);
        if length > RANGE_BYTES_MAX.into() {
            return Err(broken());
        }
        let mut data = Vec::with_capacity(length as usize);
        if (&mut socket).take(length).read_to_end(&mut data).await.ok() != Some(length as usize) {
            break;
        }
        unanswered.answer(offset, data.into())?;
    }
    Ok(())
}

/// Sends the requests, and receives the maps and the answers that do not come on the socket.
async fn stream(
    link: Link,
    first: v1::ReadRequest,
    queue: &Mutex<mpsc::Receiver<Request>>,
    publish: watch::Sender<Option<Arc<DiskMaps>>>,
    unanswered: &Unanswered,
) -> Result<(), StreamError> {
    let (to_worker, outgoing) = mpsc::channel(QUEUED_MAX);
    _ = to_worker.try_send(first);
    let mut stream = services::transfers(link).read(ReceiverStream::new(outgoing)).await?.into_inner();
    let mut maps = DiskMaps::default();
    for ranges in [&mut maps.zeros, &mut maps.unchanged] {
        loop {
            match stream.message().await?.and_then(|response| response.message).ok_or_else(broken)? {
                Message::Open(open) => maps.size = open.file_size,
                Message::Piece(hole) => ranges.push(hole.offset..hole.offset.saturating_add(hole.hole_bytes)),
                Message::End(_) => break,
            }
        }
    }
    publish.send_replace(Some(Arc::new(maps)));
    let is_sent = &AtomicBool::new(false);
    let sending = async move {
        let mut queue = queue.lock().await;
        while let Some((request, answer)) = queue.recv().await {
            unanswered.requests().push_back((request.clone(), answer));
            to_worker.send(request).await.map_err(|_| broken())?;
        }
        is_sent.store(true, Ordering::Relaxed);
        Ok(())
    };
    let receiving = async {
        while let Some(response) = stream.message().await? {
            let Some(Message::Piece(piece)) = response.message else { return Err(broken()) };
            unanswered.answer(piece.offset, piece.data)?;
        }
        // The worker ends the stream only after the last request.
        if is_sent.load(Ordering::Relaxed) { Ok(()) } else { Err(broken()) }
    };
    tokio::try_join!(sending, receiving).map(drop)
}
