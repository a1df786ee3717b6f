//! Sends a file as a stream of chunks.

use super::filled_buffer;
use super::filled_chunk;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::driver::DomainFile;
use crate::order::CancelFlag;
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
use super::is_zero;
use super::local::read_unit;
use super::pipeline::Pipeline;
use super::units::Unit;
use super::units::Units;

/// A raw volume's size is rounded up to this, which limits how much may be omitted from the stream.
const ROUNDING_BYTES: u64 = 4096;

/// Longer holes are sent in parts, because BLAKE3 takes time for their zeros and the receiver has a timeout.
const HOLE_BYTES_MAX: u64 = 8 << 30;

/// The units between two marks. Each of the first units has a mark, so that a small file has some too.
const MARK_UNITS: u64 = 16;

#[derive(Debug, Clone, Copy)]
pub struct SendOptions {
    /// Index into the order's list of volumes.
    pub ordinal: u32,
    /// A raw volume's size before rounding. Only this many bytes are sent if the rest is zeros.
    pub unrounded_bytes: Option<u64>,
    /// Applies to the whole file.
    pub verification: Verification,
    /// Set if the receiver accepts marks. They carry this stamp.
    pub stamp: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    pub file_bytes: u64,
    pub checksums: Checksums,
}

/// Sends a file, without the prefix `context.done`, through a bounded channel, so that a slow receiver throttles the reads.
///
/// # Errors
/// See [`CopyError`]. A hash mismatch is returned before `End` is sent, so the receiver never accepts the file.
pub async fn send_file(
    source: Arc<dyn DomainFile>,
    sending: SendOptions,
    outgoing: &mpsc::Sender<Chunk>,
    context: CopyContext<'_>,
) -> Result<Sent, CopyError> {
    source.sync().map_err(CopyError::Source)?;
    let file_bytes = source.stat().map_err(CopyError::Source)?.bytes;
    let bytes = sending.unrounded_bytes.unwrap_or(file_bytes);
    if bytes > file_bytes || file_bytes - bytes >= ROUNDING_BYTES {
        return Err(CopyError::Stream(format!("cannot send {bytes} bytes of a file of {file_bytes} bytes")));
    }
    // A guest sees the whole file, and may have written up to its end.
    let bytes = if is_rounding(source.as_ref(), bytes..file_bytes)? { bytes } else { file_bytes };
    let hashing = Hashing { file_bytes, stream_bytes: bytes, blake3: sending.verification.needs_blake3() };
    let done = context.done.cloned().unwrap_or_default();
    let hasher = FileHasher::resume(hashing, &done)?;
    let mut units = Units::new(source.clone(), file_bytes, done.offset..file_bytes, hashing.blake3)?;
    let mut pipeline = Pipeline::new(source.io_threads());
    let digest_only = sending.verification.digest_only;
    let mut stream = ChunkStream::open(outgoing, context.cancel, sending.ordinal, hashing, digest_only).await?;
    stream.hasher = hasher;
    stream.position = done.offset;
    stream.put_mark(done.offset, sending.stamp).await?;
    let mut sent_units = 0;
    loop {
        while !pipeline.is_full() {
            if context.cancel.is_set() {
                return Err(CopyError::Cancelled);
            }
            let Some(unit) = units.next(|_| Ok(()))? else { break };
            let source = source.clone();
            pipeline.push(move || read_chunk(source.as_ref(), unit, hashing));
        }
        let Some(read) = pipeline.next().await? else { break };
        let end = stream.send_unit(read?).await?;
        (context.progress)(end, bytes);
        sent_units += 1;
        if sent_units < MARK_UNITS || sent_units % MARK_UNITS == 0 {
            stream.put_mark(end, sending.stamp).await?;
        }
    }
    (context.progress)(bytes, bytes);
    stream.finish(sending.verification.recorded).await
}

/// Whether the padding that rounding added is still all zeros.
fn is_rounding(source: &dyn DomainFile, added: Range<u64>) -> Result<bool, CopyError> {
    let mut bytes = vec![0; usize::try_from(added.end - added.start).unwrap_or_default()];
    source.read_at(&mut bytes, added.start).map_err(CopyError::Source)?;
    Ok(is_zero(&bytes))
}

/// A unit that was read.
pub struct ReadUnit {
    pub bytes: Bytes,
    /// The data ranges, ascending. The rest is holes.
    pub data: Vec<Range<usize>>,
    pub hashes: UnitHashes,
}

impl ReadUnit {
    pub fn hole(index: u64, hashing: Hashing) -> Self {
        Self { bytes: Bytes::new(), data: Vec::new(), hashes: hashing.unit(index, &[]) }
    }
}

fn read_chunk(source: &dyn DomainFile, unit: Unit, hashing: Hashing) -> Result<ReadUnit, CopyError> {
    if unit.data.is_empty() {
        return Ok(ReadUnit::hole(unit.index, hashing));
    }
    let bytes = filled_chunk(unit.length, |buffer| read_unit(source, buffer, &unit))?;
    Ok(ReadUnit { hashes: hashing.unit(unit.index, &bytes), data: nonzero_data(unit, &bytes), bytes })
}

fn nonzero_data(unit: Unit, bytes: &[u8]) -> Vec<Range<usize>> {
    unit.data.into_iter().filter(|run| !is_zero(&bytes[run.clone()])).collect()
}

/// Sends the data and the last hole of a file of `bytes` bytes to a receiver in this process, which hashes them.
pub async fn send_unhashed(
    source: Arc<dyn DomainFile>,
    bytes: u64,
    outgoing: &mpsc::Sender<Chunk>,
) -> Result<(), CopyError> {
    let send = async |chunk| outgoing.send(chunk).await.map_err(|_| CopyError::ReceiverGone);
    let mut units = Units::new(source.clone(), bytes, 0..bytes, false)?;
    let mut pipeline = Pipeline::new(source.io_threads());
    let mut position = 0;
    loop {
        while !pipeline.is_full() {
            let Some(unit) = units.next(|_| Ok(()))? else { break };
            let source = source.clone();
            pipeline.push(move || {
                let bytes = filled_buffer(unit.length, |buffer| read_unit(source.as_ref(), buffer, &unit))?;
                Ok::<_, CopyError>((unit.start, nonzero_data(unit, &bytes), bytes))
            });
        }
        let Some(read) = pipeline.next().await? else { break };
        let (start, data, unit_bytes) = read?;
        for run in data {
            position = start + run.end as u64;
            send(Chunk::Data { offset: start + run.start as u64, bytes: unit_bytes.slice(run) }).await?;
        }
    }
    if position < bytes {
        send(Chunk::Hole { offset: position, length: bytes - position }).await?;
    }
    Ok(())
}

/// Sends a file's chunks in order.
pub struct ChunkStream<'s> {
    outgoing: &'s mpsc::Sender<Chunk>,
    cancel: &'s CancelFlag,
    hashing: Hashing,
    hasher: FileHasher,
    /// Everything below this offset has been sent, as data or as a hole.
    position: u64,
}

impl<'s> ChunkStream<'s> {
    pub async fn open(
        outgoing: &'s mpsc::Sender<Chunk>,
        cancel: &'s CancelFlag,
        ordinal: u32,
        hashing: Hashing,
        digest_only: bool,
    ) -> Result<Self, CopyError> {
        let stream = Self { outgoing, cancel, hashing, hasher: FileHasher::new(hashing), position: 0 };
        stream.put(Chunk::Open { ordinal, bytes: hashing.stream_bytes, digest_only }).await?;
        Ok(stream)
    }

    fn put(&self, chunk: Chunk) -> impl Future<Output = Result<(), CopyError>> + use<'s> {
        let outgoing = self.outgoing;
        let cancel = self.cancel;
        // Cancellation also closes the channel.
        let gone = move |_| if cancel.is_set() { CopyError::Cancelled } else { CopyError::ReceiverGone };
        async move { outgoing.send(chunk).await.map_err(gone) }
    }

    async fn put_hole_until(&mut self, end: u64) -> Result<(), CopyError> {
        let offset = std::mem::replace(&mut self.position, end);
        if end > offset { self.put(Chunk::Hole { offset, length: end - offset }).await } else { Ok(()) }
    }

    /// Sends a mark at the end of the last unit, if there is a stamp and the file continues.
    async fn put_mark(&mut self, offset: u64, stamp: Option<u64>) -> Result<(), CopyError> {
        let Some(stamp) = stamp else { return Ok(()) };
        if offset >= self.hashing.stream_bytes {
            return Ok(());
        }
        self.put_hole_until(offset).await?;
        self.put(Chunk::Mark(Mark { offset, digest: self.hasher.digest_until(offset), stamp })).await
    }

    /// Sends the next unit, and returns the offset of its end.
    pub async fn send_unit(&mut self, read: ReadUnit) -> Result<u64, CopyError> {
        self.hasher.add(read.hashes);
        let start = read.hashes.index * UNIT_BYTES as u64;
        let end = (start + UNIT_BYTES as u64).min(self.hashing.stream_bytes);
        let limit = usize::try_from(end.saturating_sub(start)).unwrap_or(UNIT_BYTES);
        for run in read.data.into_iter().map(|run| run.start..run.end.min(limit)).filter(|run| !run.is_empty()) {
            let offset = start + run.start as u64;
            self.put_hole_until(offset).await?;
            self.position += run.len() as u64;
            self.put(Chunk::Data { offset, bytes: read.bytes.slice(run) }).await?;
        }
        if end - self.position >= HOLE_BYTES_MAX {
            self.put_hole_until(end).await?;
        }
        Ok(end)
    }

    /// Verifies the file and ends the stream.
    pub async fn finish(mut self, recorded: Checksums) -> Result<Sent, CopyError> {
        let Hashing { file_bytes, stream_bytes, .. } = self.hashing;
        self.put_hole_until(stream_bytes).await?;
        let (sent, file) = std::mem::replace(&mut self.hasher, FileHasher::new(self.hashing)).finish()?;
        let checksums = file.verify(recorded)?;
        self.put(Chunk::End { bytes: stream_bytes, hash: sent }).await?;
        Ok(Sent { file_bytes, checksums })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashing zeros can take minutes, and a receiver that gets nothing for that long times out.
    #[tokio::test]
    async fn long_hole_is_sent_in_parts() {
        let bytes = 2 * HOLE_BYTES_MAX + UNIT_BYTES as u64;
        let (outgoing, mut incoming) = mpsc::channel(8);
        let cancel = CancelFlag::new();
        let hashing = Hashing::of_file(bytes, false);
        let mut stream = ChunkStream::open(&outgoing, &cancel, 0, hashing, true).await.expect("it is open");
        for index in 0..bytes / UNIT_BYTES as u64 {
            stream.send_unit(ReadUnit::hole(index, hashing)).await.expect("it is sent");
        }
        stream.finish(Checksums::default()).await.expect("it ends");
        drop(outgoing);
        let mut holes = Vec::new();
        while let Some(chunk) = incoming.recv().await {
            if let Chunk::Hole { offset, length } = chunk {
                holes.push((offset, length));
            }
        }
        let part = HOLE_BYTES_MAX;
        assert_eq!(holes, [(0, part), (part, part), (2 * part, UNIT_BYTES as u64)]);
    }
}
