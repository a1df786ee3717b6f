//! The frames between a supervisor and its I/O process: two lengths, a MessagePack header with named fields, and a chunk's raw bytes.
//! Those may be in a shared buffer instead. Both ends are the same binary, so the format has no version.

use bytes::Buf;
use bytes::Bytes;
use bytes::BytesMut;
use sdm_host_io::lease::Lease;
use sdm_host_io::order::CHUNK_BYTES_MAX;
use sdm_host_io::order::Checkpoint;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::Mark;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::Progress;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::SharedBuffers;
use sdm_host_io::order::SpeedLimit;
use sdm_proto::block::Allocation;
use sdm_proto::block::GrantedExtents;
use sdm_proto::block::Shortage;
use sdm_proto::block::WantedExtents;
use sdm_proto::net::file_offer::FileOffer;
use serde::Deserialize;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncRead;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWrite;
use tokio::io::AsyncWriteExt;
use uuid::Uuid;

/// Largest header. The largest order has four extent maps of the longest chain, each volume with the most runs.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// Two lengths of four bytes each.
const PREFIX_BYTES: usize = 8;

/// The top byte of the payload's length is the number of its shared buffer, counted from 1, or 0 if the payload follows.
const SLOT_SHIFT: u32 = 24;

/// Names an order within one child.
pub type OrderId = u64;

/// The progress of a running order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderState {
    pub done_bytes: u64,
    /// The total so far; it can grow.
    pub total_bytes: u64,
    /// Durable bytes of each volume.
    pub durable: BTreeMap<Uuid, u64>,
    /// Where a later attempt could resume.
    pub resume: Option<ResumePoint>,
    /// The bytes that the order has read, and those that it has written.
    pub io_bytes: [u64; 2],
    /// The order has not started, because the owner of its lease is silent but not dead yet.
    pub awaits_lease: bool,
    /// The space that the order has taken for each volume.
    #[serde(default)]
    pub allocated: BTreeMap<Uuid, u64>,
    /// The largest request so far for each allocation, so that any later state can replace this one.
    #[serde(default)]
    pub wanted: Vec<WantedExtents>,
}

impl OrderState {
    pub(super) fn advance(&mut self, progress: Progress) {
        self.done_bytes = progress.done_bytes;
        self.total_bytes = progress.total_bytes;
    }

    pub(super) fn record(&mut self, checkpoint: Checkpoint) {
        let durable = self.durable.entry(checkpoint.volume).or_default();
        *durable = (*durable).max(checkpoint.durable_bytes);
        // An earlier attempt may have written these volumes.
        for report in checkpoint.resume.iter().flat_map(|point| &point.finished) {
            let durable = self.durable.entry(report.volume).or_default();
            *durable = (*durable).max(report.file_bytes);
        }
        self.resume = checkpoint.resume;
    }

    /// Keeps the maximum, because writes into a preallocated volume take no further space.
    pub(super) fn allocate(&mut self, volume: Uuid, bytes: u64) {
        let allocated = self.allocated.entry(volume).or_default();
        *allocated = (*allocated).max(bytes);
    }

    /// Returns whether the request is new.
    pub(super) fn want(&mut self, wanted: WantedExtents) -> bool {
        match self.wanted.iter_mut().find(|known| known.allocation == wanted.allocation) {
            Some(known) if known.bytes >= wanted.bytes => return false,
            Some(known) => *known = wanted,
            None => self.wanted.push(wanted),
        }
        true
    }

    /// The space taken for all volumes together.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        self.allocated.values().copied().fold(0, u64::saturating_add)
    }

    /// Durable bytes of all volumes together.
    #[must_use]
    pub fn durable_bytes(&self) -> u64 {
        self.durable.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// A chunk without its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkHeader {
    Open { ordinal: u32, bytes: u64, digest_only: bool },
    Data { offset: u64 },
    Hole { offset: u64, length: u64 },
    Mark(Mark),
    End { bytes: u64, hash: Checksums },
}

/// The lease that the process must hold while it runs an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseClaim {
    pub lease: Lease,
    /// The attempt's token, used in the name of a staging file.
    pub attempt: String,
}

/// What the newest assignment grants an order in the block domain that it writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supply {
    pub extent_bytes: u64,
    pub granted: GrantedExtents,
}

impl Supply {
    /// `None` if the cluster has not answered the request yet.
    pub(super) fn answer(&self, wanted: WantedExtents) -> Option<Result<Allocation, Shortage>> {
        let mut allocations = self.granted.maps.iter().flat_map(|map| &map.volumes).map(|volume| &volume.allocation);
        let is_enough =
            |found: &&Allocation| self.extent_bytes.saturating_mul(found.extent_count().into()) >= wanted.bytes;
        let found = allocations.find(|allocation| allocation.id == wanted.allocation).filter(is_enough);
        found.cloned().map(Ok).or_else(|| self.granted.shortage.clone().map(Err))
    }
}

/// A frame from the supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToChild {
    Order {
        id: OrderId,
        order: Box<Order>,
        claim: Option<Box<LeaseClaim>>,
        #[serde(rename = "pace")]
        speed_limit: SpeedLimit,
        /// The file that the client of an import or export offers.
        offer: Option<FileOffer>,
    },
    #[serde(rename = "Pace")]
    SpeedLimit {
        id: OrderId,
        #[serde(rename = "pace")]
        speed_limit: SpeedLimit,
    },
    /// Sent only to an order that has asked for extents.
    Supply {
        id: OrderId,
        supply: Box<Supply>,
    },
    #[serde(rename = "Piece")]
    Chunk {
        id: OrderId,
        #[serde(rename = "piece")]
        chunk: ChunkHeader,
    },
    /// No further chunks come.
    #[serde(rename = "PiecesEnd")]
    ChunksEnd {
        id: OrderId,
    },
    Cancel {
        id: OrderId,
    },
}

/// A frame from the child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromChild {
    State {
        id: OrderId,
        state: Box<OrderState>,
    },
    #[serde(rename = "Piece")]
    Chunk {
        id: OrderId,
        #[serde(rename = "piece")]
        chunk: ChunkHeader,
    },
    /// The order has taken a chunk, so the supervisor may send another.
    Taken {
        id: OrderId,
    },
    /// The last frame of an order.
    Ended {
        id: OrderId,
        outcome: Box<Outcome>,
    },
}

/// Splits a chunk into its header and its payload.
pub(super) fn part(chunk: Chunk) -> (ChunkHeader, Bytes) {
    match chunk {
        Chunk::Open { ordinal, bytes, digest_only } => {
            (ChunkHeader::Open { ordinal, bytes, digest_only }, Bytes::new())
        }
        Chunk::Data { offset, bytes } => (ChunkHeader::Data { offset }, bytes),
        Chunk::Hole { offset, length } => (ChunkHeader::Hole { offset, length }, Bytes::new()),
        Chunk::Mark(mark) => (ChunkHeader::Mark(mark), Bytes::new()),
        Chunk::End { bytes, hash } => (ChunkHeader::End { bytes, hash }, Bytes::new()),
    }
}

/// The inverse of `part`.
pub(super) fn join(header: ChunkHeader, payload: Bytes) -> Chunk {
    match header {
        ChunkHeader::Open { ordinal, bytes, digest_only } => Chunk::Open { ordinal, bytes, digest_only },
        ChunkHeader::Data { offset } => Chunk::Data { offset, bytes: payload },
        ChunkHeader::Hole { offset, length } => Chunk::Hole { offset, length },
        ChunkHeader::Mark(mark) => Chunk::Mark(mark),
        ChunkHeader::End { bytes, hash } => Chunk::End { bytes, hash },
    }
}

fn broken(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn checked(header: usize, payload: usize) -> io::Result<()> {
    if header > HEADER_BYTES_MAX || payload > CHUNK_BYTES_MAX {
        return Err(broken(format!("a frame of {header} + {payload} bytes exceeds the limit")));
    }
    Ok(())
}

/// Writes one frame.
pub async fn write<W, H>(writer: &mut W, header: &H, payload: Bytes) -> io::Result<()>
where
    W: AsyncWrite + Unpin,
    H: Serialize,
{
    write_sharing(writer, header, payload, None).await
}

/// Like [`write()`], with the payload in a shared buffer if one is free.
pub(super) async fn write_sharing<W, H>(
    writer: &mut W,
    header: &H,
    mut payload: Bytes,
    buffers: Option<&Arc<SharedBuffers>>,
) -> io::Result<()>
where
    W: AsyncWrite + Unpin,
    H: Serialize,
{
    let mut head = vec![0; PREFIX_BYTES];
    rmp_serde::encode::write_named(&mut head, header)
        .map_err(|error| broken(format!("a frame cannot be encoded: {error}")))?;
    let header_bytes = head.len() - PREFIX_BYTES;
    checked(header_bytes, payload.len())?;
    let mut payload_word = payload.len();
    if let Some(slot) = buffers.and_then(|buffers| buffers.put(&payload)) {
        payload_word |= (usize::from(slot) + 1) << SLOT_SHIFT;
        payload = Bytes::new();
    }
    let lengths = [header_bytes, payload_word].map(|n| u32::try_from(n).unwrap_or(u32::MAX).to_le_bytes());
    for (place, byte) in head.iter_mut().zip(lengths.as_flattened()) {
        *place = *byte;
    }
    writer.write_all_buf(&mut Bytes::from(head).chain(payload)).await
}

/// Reads one frame; `None` at the stream's end between two frames.
pub async fn read<R, H>(reader: &mut R) -> io::Result<Option<(H, Bytes)>>
where
    R: AsyncRead + Unpin,
    H: DeserializeOwned,
{
    read_sharing(reader, None).await
}

/// Like [`read`], for the frames of [`write_sharing`].
pub(super) async fn read_sharing<R, H>(
    reader: &mut R,
    buffers: Option<&Arc<SharedBuffers>>,
) -> io::Result<Option<(H, Bytes)>>
where
    R: AsyncRead + Unpin,
    H: DeserializeOwned,
{
    let header_bytes = match reader.read_u32_le().await {
        Ok(bytes) => bytes as usize,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    let payload_word = reader.read_u32_le().await?;
    let slot = (payload_word >> SLOT_SHIFT) as u8;
    let payload_bytes = payload_word as usize % (1 << SLOT_SHIFT);
    checked(header_bytes, payload_bytes)?;
    let take = |slot| {
        let payload = buffers.and_then(|buffers| buffers.take(slot, payload_bytes));
        payload.ok_or_else(|| broken(format!("a frame names the unused buffer {slot}")))
    };
    let shared = slot.checked_sub(1).map(take).transpose()?;
    let header = exactly(reader, header_bytes).await?;
    let header =
        sdm_proto::msgpack::decode(&header).map_err(|error| broken(format!("a frame cannot be read: {error}")))?;
    let payload = match shared {
        Some(payload) => payload,
        None => exactly(reader, payload_bytes).await?,
    };
    Ok(Some((header, payload)))
}

async fn exactly<R: AsyncRead + Unpin>(reader: &mut R, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = BytesMut::with_capacity(bytes);
    let mut limited = reader.take(bytes as u64);
    while buffer.len() < bytes {
        if limited.read_buf(&mut buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(buffer.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use sdm_host_io::order::shared_buffers::SLOTS;

    fn check(frames: Vec<(ToChild, Bytes)>) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut stream = Vec::new();
            for (header, payload) in &frames {
                write(&mut stream, header, payload.clone()).await.unwrap();
            }
            let mut reader = stream.as_slice();
            for frame in frames {
                assert_eq!(read::<_, ToChild>(&mut reader).await.unwrap(), Some(frame));
            }
            assert_eq!(read::<_, ToChild>(&mut reader).await.unwrap(), None);
        });
    }

    proptest! {
        #[test]
        fn chunks_round_trip_through_a_stream(
            frames in prop::collection::vec((any::<u64>(), any::<u64>(), prop::collection::vec(any::<u8>(), 0..5000)), 0..8),
        ) {
            check(
                frames
                    .into_iter()
                    .map(|(id, offset, bytes)| (ToChild::Chunk { id, chunk: ChunkHeader::Data { offset } }, bytes.into()))
                    .collect(),
            );
        }

        #[test]
        fn an_oversized_frame_is_rejected_before_its_content_is_read(excess in 1..u32::MAX / 2, in_header: bool) {
            let oversized = u32::MAX / 2 + excess;
            let lengths = if in_header { [oversized, 0] } else { [1, oversized] };
            let bytes = [lengths[0].to_le_bytes(), lengths[1].to_le_bytes(), [7; 4]].concat();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let mut reader = bytes.as_slice();
            prop_assert!(runtime.block_on(read::<_, ToChild>(&mut reader)).is_err());
            prop_assert_eq!(reader, [7; 4]);
        }
    }

    #[tokio::test]
    async fn payloads_use_the_stream_only_while_all_slots_are_held() {
        let (ours, file) = SharedBuffers::create().unwrap();
        let ours = Some(ours);
        let theirs = SharedBuffers::map(&file).ok();
        let payload = |number| Bytes::from(vec![number; CHUNK_BYTES_MAX]);
        let pass = async |number: u8| {
            let mut stream = Vec::new();
            write_sharing(&mut stream, &number, payload(number), ours.as_ref()).await.unwrap();
            let frame = read_sharing::<_, u8>(&mut stream.as_slice(), theirs.as_ref()).await;
            (frame.unwrap().unwrap().1, stream.len() < CHUNK_BYTES_MAX)
        };
        let mut held = Vec::new();
        for number in 0..=SLOTS {
            held.push(pass(number).await);
        }
        held.remove(0);
        assert!(pass(99).await == (payload(99), true));
        for (number, found) in (1..).zip(held) {
            assert!(found == (payload(number), number < SLOTS), "payload {number}");
        }
    }

    #[tokio::test]
    async fn truncated_frame_is_an_error_not_eof() {
        let mut stream = Vec::new();
        write(&mut stream, &ToChild::Cancel { id: 7 }, Bytes::new()).await.unwrap();
        stream.pop();
        assert!(read::<_, ToChild>(&mut stream.as_slice()).await.is_err());
    }

    #[tokio::test]
    async fn a_chunk_past_the_limit_is_refused_by_the_writer() {
        let chunk = ToChild::Chunk { id: 1, chunk: ChunkHeader::Data { offset: 0 } };
        let payload = Bytes::from(vec![0; CHUNK_BYTES_MAX + 1]);
        assert!(write(&mut Vec::new(), &chunk, payload).await.is_err());
    }
}
