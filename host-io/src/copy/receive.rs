//! Writes a stream of chunks to a file, and accepts it only if its size and hash match at the end.

use crate::driver::StorageError;
use std::ops::Range;
use std::sync::Arc;
use std::sync::OnceLock;

use bytes::Bytes;
use tokio::sync::mpsc;

use sdm_proto::runtime::Buffer;

use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::DomainFile;
use crate::order::CHUNK_BYTES_MAX;
use crate::order::Checksums;
use crate::order::Chunk;
use crate::order::Mark;
use crate::order::Verification;

use super::CopyContext;
use super::CopyError;
use super::FileHasher;
use super::Hashing;
use super::UNIT_BYTES;
use super::UnitHashes;
use super::checkpoint::Checkpoints;
use super::nonzero_runs;
use super::pipeline::Pipeline;

/// Inspects a stream's first bytes, so that an unwanted image is refused early.
#[derive(Clone, Copy)]
pub struct HeadGate<'g> {
    /// The number of bytes to inspect, or fewer if the volume is shorter.
    pub bytes: usize,
    /// Receives those bytes and the volume's size, and returns whether to continue.
    pub is_wanted: &'g (dyn Fn(&[u8], u64) -> bool + Send + Sync),
}

/// Buffers the first bytes of a stream for the gate.
struct Head<'g> {
    gate: HeadGate<'g>,
    bytes: Vec<u8>,
    wanted: usize,
}

impl<'g> Head<'g> {
    fn new(gate: HeadGate<'g>, volume_bytes: u64) -> Self {
        let wanted = usize::try_from(volume_bytes).unwrap_or(usize::MAX).min(gate.bytes);
        Self { gate, bytes: Vec::new(), wanted }
    }

    /// Adds a part of the stream. Gaps between parts are zeros.
    fn add(&mut self, offset: u64, part: &[u8]) {
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(self.wanted);
        self.bytes.resize(start.max(self.bytes.len()), 0);
        let room = self.wanted.saturating_sub(self.bytes.len());
        self.bytes.extend_from_slice(part.get(..room.min(part.len())).unwrap_or_default());
    }

    /// Returns whether to continue, or `None` until enough bytes have arrived.
    fn check(&mut self, received: u64, volume_bytes: u64) -> Option<bool> {
        if received < self.wanted as u64 {
            return None;
        }
        self.bytes.resize(self.wanted, 0);
        Some((self.gate.is_wanted)(&self.bytes, volume_bytes))
    }
}

#[derive(Clone, Copy)]
pub struct ReceiveOptions<'g> {
    /// Index of the volume in the order's list.
    pub ordinal: u32,
    /// The file's size is rounded up to a multiple of this with zeros; 1 keeps it.
    pub round_to: u64,
    /// The largest accepted volume.
    pub bytes_max: u64,
    /// The exact size that the stream must announce, if any.
    pub bytes: Option<u64>,
    /// Whether the stream may announce 0 bytes and give its size at its end.
    pub open_ended: bool,
    pub head: Option<HeadGate<'g>>,
    /// Applies to the whole file.
    pub verification: Verification,
    /// Gets the stamp of the sender's marks.
    pub stamp: &'g OnceLock<u64>,
    /// Gets the checksums of a stream of known size once all its bytes have arrived, and so before its end.
    pub hashed: &'g (dyn Fn(Checksums) + Send + Sync),
}

/// A volume that was received; durable, except for its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    pub bytes: u64,
    /// Size of the file, after rounding.
    pub file_bytes: u64,
    pub checksums: Checksums,
}

/// Writes the next volume of a stream to `target`, which is new and empty or holds the prefix `context.done`.
///
/// # Errors
/// See [`CopyError`]. No thread touches the file after it returned.
pub async fn receive_file(
    target: Arc<dyn DomainFile>,
    receiving: ReceiveOptions<'_>,
    incoming: &mut mpsc::Receiver<Chunk>,
    context: CopyContext<'_>,
) -> Result<Received, CopyError> {
    let (announced, digest_only) = open(receiving, incoming, context).await?;
    let rounded = |bytes: u64| bytes.next_multiple_of(receiving.round_to.max(1));
    target.extend_to(rounded(announced)).map_err(|error| CopyError::target(error, announced))?;
    // A stream of unknown size counts as the largest volume until it ends.
    let bytes = if announced == 0 { receiving.bytes_max } else { announced };
    let file_bytes = rounded(bytes);
    let blake3 = !digest_only || receiving.verification.needs_blake3();
    let hashing = Hashing { file_bytes, stream_bytes: bytes, blake3 };
    let done = context.done.cloned().unwrap_or_default();
    let is_resumed = context.done.is_some();
    let mut writing = UnitWriter {
        pipeline: Pipeline::new(target.io_threads()),
        checkpoints: Checkpoints::new(&target, context, done.data_bytes),
        target,
        context,
        bytes,
        announced,
        hashing,
        received: done.offset,
        data_bytes: done.data_bytes,
        unit: done.offset / UNIT_BYTES as u64,
        filling: None,
        hasher: FileHasher::resume(hashing, &done)?,
        has_marks: false,
        head: if is_resumed { None } else { receiving.head.map(|gate| Head::new(gate, bytes)) },
    };
    let stated = loop {
        if context.cancel.is_set() {
            return Err(CopyError::Cancelled);
        }
        let chunk = writing.next_chunk(incoming).await?.ok_or_else(|| gone(context, writing.received, announced))?;
        match chunk {
            Chunk::Data { offset, bytes } => {
                writing.data(offset, &bytes).await?;
                writing.look_at_head(offset, &bytes)?;
            }
            Chunk::Hole { offset, length } => {
                writing.hole(offset, length).await?;
                writing.look_at_head(offset, &[])?;
            }
            Chunk::End { bytes, hash } if announced == 0 => {
                writing.end_at(bytes, rounded).await?;
                break hash;
            }
            Chunk::Mark(mark) => {
                receiving.stamp.get_or_init(|| mark.stamp);
                writing.mark(mark).await?;
            }
            Chunk::End { bytes: stated, hash } if stated == bytes => break hash,
            Chunk::End { bytes: stated, .. } => {
                return Err(CopyError::Stream(format!(
                    "the stream announced {bytes} bytes but ended with a size of {stated}"
                )));
            }
            Chunk::Open { .. } => {
                return Err(CopyError::Stream("a volume began before the previous one ended".to_owned()));
            }
        }
        if writing.received == announced && announced > 0 {
            let (stream, _) = writing.write_rest().await?;
            (receiving.hashed)(if digest_only { Checksums { blake3: None, ..stream } } else { stream });
        }
    };
    if (if digest_only { stated.digest } else { stated.blake3 }).is_none() {
        return Err(CopyError::Stream("the stream ended without its checksum".to_owned()));
    }
    writing.finish(stated, receiving.verification.recorded).await
}

/// A closed channel means a lost sender, unless the order was cancelled.
fn gone(context: CopyContext<'_>, at: u64, bytes: u64) -> CopyError {
    if context.cancel.is_set() { CopyError::Cancelled } else { CopyError::SenderGone { at, bytes } }
}

/// Returns the size that the stream announces, and whether it is `digest_only`.
async fn open(
    receiving: ReceiveOptions<'_>,
    incoming: &mut mpsc::Receiver<Chunk>,
    context: CopyContext<'_>,
) -> Result<(u64, bool), CopyError> {
    match incoming.recv().await {
        None => Err(gone(context, 0, 0)),
        Some(Chunk::Open { ordinal, .. }) if ordinal != receiving.ordinal => {
            Err(CopyError::Stream(format!("received volume {ordinal}, but expected volume {}", receiving.ordinal)))
        }
        Some(Chunk::Open { bytes: 0, .. }) if !receiving.open_ended => Err(CopyError::Empty),
        Some(Chunk::Open { bytes, .. }) if bytes > receiving.bytes_max => {
            Err(CopyError::TooLarge { bytes, limit: receiving.bytes_max })
        }
        Some(Chunk::Open { bytes, digest_only, .. }) => match receiving.bytes {
            Some(expected) if expected != bytes => Err(CopyError::OtherSize { expected, found: bytes }),
            _ => Ok((bytes, digest_only)),
        },
        Some(_) => Err(CopyError::Stream("a piece arrived before its volume was opened".to_owned())),
    }
}

enum UnitBuffer {
    /// One chunk that is the whole unit, in memory that is aligned for O_DIRECT.
    Whole(Bytes),
    /// `data` lists the ranges of the buffer that hold data. The rest is stale until `hash_and_write` zeroes it.
    Parts { buffer: Buffer, data: Vec<Range<usize>> },
}

/// What the pipeline returns, in the order of the stream.
enum Written {
    Unit(Box<UnitHashes>),
    /// A mark, and the bytes of data before it.
    Mark(Mark, u64),
}

struct UnitWriter<'p> {
    target: Arc<dyn DomainFile>,
    context: CopyContext<'p>,
    bytes: u64,
    /// 0 if the size was unknown at the start.
    announced: u64,
    hashing: Hashing,
    /// Everything below this offset has arrived, as data or as a hole.
    received: u64,
    /// How much of it was data.
    data_bytes: u64,
    /// The unit being filled. All earlier units have been submitted.
    unit: u64,
    filling: Option<UnitBuffer>,
    pipeline: Pipeline<'static, Result<Written, StorageError>>,
    hasher: FileHasher,
    checkpoints: Checkpoints<'p>,
    /// A stream with marks has its checkpoints only at marks.
    has_marks: bool,
    /// `None` once the gate has decided.
    head: Option<Head<'p>>,
}

impl UnitWriter<'_> {
    /// Waits for a chunk, and meanwhile takes the writes and the sync that end, because a slow stream needs checkpoints too.
    async fn next_chunk(&mut self, incoming: &mut mpsc::Receiver<Chunk>) -> Result<Option<Chunk>, CopyError> {
        loop {
            tokio::select! {
                biased;
                synced = self.checkpoints.finish(), if self.checkpoints.is_syncing() => synced?,
                result = self.pipeline.next(), if !self.pipeline.is_empty() => self.accept(result?).await?,
                chunk = incoming.recv() => return Ok(chunk),
            }
        }
    }

    /// Passes the stream's first bytes to the gate, if there is one.
    fn look_at_head(&mut self, offset: u64, part: &[u8]) -> Result<(), CopyError> {
        let Some(head) = &mut self.head else { return Ok(()) };
        head.add(offset, part);
        match head.check(self.received, self.bytes) {
            None => Ok(()),
            Some(true) => {
                self.head = None;
                Ok(())
            }
            Some(false) => Err(CopyError::HeadRefused),
        }
    }

    /// Validates a chunk's position and length, and returns its end offset.
    fn end_of(&self, offset: u64, length: u64) -> Result<u64, CopyError> {
        let end = offset.checked_add(length).filter(|end| *end <= self.bytes && length > 0);
        match end {
            Some(end) if offset >= self.received => Ok(end),
            Some(_) => {
                Err(CopyError::Stream(format!("offset {offset} arrived out of order, after offset {}", self.received)))
            }
            None if self.announced == 0 && length > 0 => {
                Err(CopyError::TooLarge { bytes: offset.saturating_add(length), limit: self.bytes })
            }
            None => Err(CopyError::Stream(format!(
                "a piece of {length} bytes at {offset} does not fit into a volume of {} bytes",
                self.bytes
            ))),
        }
    }

    /// Sets the size of a stream that announced none.
    async fn end_at(&mut self, bytes: u64, rounded: impl Fn(u64) -> u64) -> Result<(), CopyError> {
        match bytes.checked_sub(self.received) {
            _ if bytes == 0 => return Err(CopyError::Empty),
            Some(0) => {}
            Some(gap) => self.hole(self.received, gap).await?,
            None => return Err(CopyError::Stream(format!("the size of {bytes} bytes is less than what arrived"))),
        }
        self.bytes = bytes;
        self.hashing = Hashing { file_bytes: rounded(bytes), stream_bytes: bytes, ..self.hashing };
        self.hasher.set_size(self.hashing);
        self.target.extend_to(self.hashing.file_bytes).map_err(|error| CopyError::target(error, 0))
    }

    async fn hole(&mut self, offset: u64, length: u64) -> Result<(), CopyError> {
        let end = self.end_of(offset, length)?;
        // The unit of the last byte waits, because its hash depends on whether the stream ends there.
        self.advance_to((end - 1) / UNIT_BYTES as u64).await?;
        self.received = end;
        Ok(())
    }

    async fn mark(&mut self, mark: Mark) -> Result<(), CopyError> {
        let offset = mark.offset;
        if offset != self.received || offset >= self.bytes || !offset.is_multiple_of(UNIT_BYTES as u64) {
            return Err(CopyError::Stream(format!("a mark at offset {offset} is out of place")));
        }
        // The first mark precedes all data.
        if !std::mem::replace(&mut self.has_marks, true) {
            return Ok(());
        }
        self.advance_to(offset / UNIT_BYTES as u64).await?;
        self.make_room().await?;
        self.pipeline.push_result(Ok(Written::Mark(mark, self.data_bytes)));
        Ok(())
    }

    async fn data(&mut self, offset: u64, chunk: &Bytes) -> Result<(), CopyError> {
        self.end_of(offset, chunk.len() as u64)?;
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(CopyError::Stream(format!("a piece of {} bytes is too large", chunk.len())));
        }
        let mut at = offset;
        let mut rest = chunk.as_ref();
        while !rest.is_empty() {
            let index = at / UNIT_BYTES as u64;
            self.advance_to(index).await?;
            let start = usize::try_from(at % UNIT_BYTES as u64).unwrap_or(0);
            let (part, after) = rest.split_at(rest.len().min(UNIT_BYTES - start));
            if part.len() == UNIT_BYTES && part.as_ptr().addr().is_multiple_of(DIRECT_ALIGNMENT) {
                self.filling = Some(UnitBuffer::Whole(chunk.clone()));
            } else if let UnitBuffer::Parts { buffer, data } =
                self.filling.get_or_insert_with(|| UnitBuffer::Parts { buffer: Buffer::take(), data: Vec::new() })
            {
                if let Some(room) = buffer.bytes_mut().get_mut(start..start + part.len()) {
                    room.copy_from_slice(part);
                }
                match data.last_mut() {
                    Some(last) if last.end == start => last.end += part.len(),
                    _ => data.push(start..start + part.len()),
                }
            }
            at += part.len() as u64;
            rest = after;
        }
        self.received = at;
        self.data_bytes += chunk.len() as u64;
        Ok(())
    }

    /// Submits all units below `index`.
    async fn advance_to(&mut self, index: u64) -> Result<(), CopyError> {
        while self.unit < index {
            if self.filling.is_none() && !self.hashing.blake3 {
                self.unit = index;
                break;
            }
            self.submit_unit().await?;
        }
        Ok(())
    }

    async fn submit_unit(&mut self) -> Result<(), CopyError> {
        if self.context.cancel.is_set() {
            return Err(CopyError::Cancelled);
        }
        self.make_room().await?;
        let target = self.target.clone();
        let filling = self.filling.take();
        let index = self.unit;
        let hashing = self.hashing;
        self.pipeline
            .push(move || hash_and_write(target.as_ref(), filling, index, hashing).map(Box::new).map(Written::Unit));
        self.unit += 1;
        Ok(())
    }

    async fn make_room(&mut self) -> Result<(), CopyError> {
        while self.pipeline.is_full() {
            self.take_result().await?;
        }
        Ok(())
    }

    async fn take_result(&mut self) -> Result<(), CopyError> {
        let result = self.checkpoints.next_of(&mut self.pipeline).await?;
        self.accept(result).await
    }

    async fn accept(&mut self, result: Option<Result<Written, StorageError>>) -> Result<(), CopyError> {
        let missing = self.announced.saturating_sub(self.received);
        match result.transpose().map_err(|error| CopyError::target(error, missing))? {
            Some(Written::Unit(hashes)) => {
                let done = ((hashes.index + 1) * UNIT_BYTES as u64).min(self.bytes);
                self.hasher.add(*hashes);
                (self.context.progress)(done, self.announced);
                if !self.has_marks && done < self.bytes && self.checkpoints.is_due(self.data_bytes) {
                    self.checkpoints.begin(self.hasher.prefix(done, self.data_bytes)).await?;
                }
            }
            Some(Written::Mark(Mark { offset, digest, .. }, data_bytes)) if self.checkpoints.is_due(data_bytes) => {
                let found = self.hasher.digest_until(offset);
                if found != digest {
                    return Err(CopyError::HashMismatch { expected: digest, found });
                }
                self.checkpoints.begin(self.hasher.prefix(offset, data_bytes)).await?;
            }
            Some(Written::Mark(..)) | None => {}
        }
        Ok(())
    }

    /// Writes all units that are left, and returns the checksums of the stream and of the file. It can be repeated.
    async fn write_rest(&mut self) -> Result<(Checksums, Checksums), CopyError> {
        self.advance_to(super::tree_hash::unit_count(self.hashing.file_bytes)).await?;
        while !self.pipeline.is_empty() {
            self.take_result().await?;
        }
        self.checkpoints.finish().await?;
        self.hasher.clone().finish()
    }

    async fn finish(mut self, stated: Checksums, recorded: Checksums) -> Result<Received, CopyError> {
        let (stream, file) = self.write_rest().await?;
        let Self { target, bytes, hashing: Hashing { file_bytes, .. }, context, .. } = self;
        (context.progress)(bytes, bytes);
        stream.verify(stated)?;
        let checksums = file.verify(recorded)?;
        target.sync().map_err(|error| CopyError::target(error, 0))?;
        Ok(Received { bytes, file_bytes, checksums })
    }
}

fn hash_and_write(
    target: &dyn DomainFile,
    filling: Option<UnitBuffer>,
    index: u64,
    hashing: Hashing,
) -> Result<UnitHashes, StorageError> {
    let start = index * UNIT_BYTES as u64;
    let length = usize::try_from(hashing.file_bytes.saturating_sub(start)).unwrap_or(UNIT_BYTES).min(UNIT_BYTES);
    let (bytes, data) = match filling {
        None => return Ok(hashing.unit(index, &[])),
        Some(UnitBuffer::Whole(bytes)) => (bytes, std::iter::once(0..UNIT_BYTES).collect()),
        Some(UnitBuffer::Parts { mut buffer, data }) => {
            let mut filled = 0;
            for run in &data {
                buffer.bytes_mut().get_mut(filled..run.start).unwrap_or_default().fill(0);
                filled = run.end;
            }
            buffer.bytes_mut().get_mut(filled..).unwrap_or_default().fill(0);
            (Bytes::from_owner(buffer), data)
        }
    };
    let unit = bytes.get(..length).unwrap_or_default();
    for run in aligned(&data, length).into_iter().flat_map(|run| nonzero_runs(unit, run)) {
        let offset = start + run.start as u64;
        target.write_at(unit.get(run).unwrap_or_default(), offset)?;
    }
    Ok(hashing.unit(index, unit))
}

/// Aligns runs for O_DIRECT and merges adjacent ones. The buffer holds zeros around them.
fn aligned(data: &[Range<usize>], length: usize) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::with_capacity(data.len());
    for run in data {
        let start = run.start - run.start % DIRECT_ALIGNMENT;
        let end = run.end.next_multiple_of(DIRECT_ALIGNMENT).min(length);
        match runs.last_mut() {
            Some(last) if last.end >= start => last.end = last.end.max(end),
            _ => runs.push(start..end),
        }
    }
    runs
}
