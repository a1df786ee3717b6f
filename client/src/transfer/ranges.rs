//! Reads ranges of a disk from the worker that runs an export with `ranges`.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::download_response::Message;
use tokio::sync::Mutex;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;

use super::exchange::Counters;
use super::exchange::StreamError;
use super::exchange::run;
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

async fn serve(
    link: Link,
    transfer: v1::Transfer,
    queue: Arc<Mutex<mpsc::Receiver<Request>>>,
    publish: watch::Sender<Option<Arc<DiskMaps>>>,
) -> Result<(), StreamError> {
    let (to_worker, outgoing) = mpsc::channel(QUEUED_MAX);
    _ = to_worker.try_send(v1::ReadRequest { ticket: transfer.ticket, token: transfer.token, ..Default::default() });
    let mut stream = services::transfers(link).read(ReceiverStream::new(outgoing)).await?.into_inner();
    let broken = || StreamError::Broken("the worker's stream ended early or is invalid".to_owned());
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
    let (sent, mut waiting) = mpsc::unbounded_channel::<Request>();
    let sending = async move {
        let mut queue = queue.lock().await;
        while let Some((request, answer)) = queue.recv().await {
            _ = sent.send((request.clone(), answer));
            to_worker.send(request).await.map_err(|_| broken())?;
        }
        Ok(())
    };
    let receiving = async {
        while let Some(response) = stream.message().await? {
            let (Some(Message::Piece(chunk)), Ok((request, answer))) = (response.message, waiting.try_recv()) else {
                return Err(broken());
            };
            let is_requested_range = chunk.offset == request.offset && chunk.data.len() == request.length as usize;
            if !is_requested_range {
                return Err(broken());
            }
            _ = answer.send(chunk.data);
        }
        // The worker ends the stream only after the last request.
        if waiting.is_closed() { Ok(()) } else { Err(broken()) }
    };
    tokio::try_join!(sending, receiving).map(drop)
}
