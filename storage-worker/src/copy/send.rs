//! Sends a file as a stream of pieces.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::order::FileHash;
use crate::order::Piece;

use super::CopyError;
use super::CopyPorts;
use super::TreeHash;
use super::buffer::BufferPool;
use super::is_zero;
use super::local::read_unit;
use super::pipeline::Pipeline;
use super::tree_hash::UnitHash;
use super::tree_hash::hash_unit;
use super::units::Unit;
use super::units::Units;
use super::units::UnitsError;

/// A raw volume's size is rounded up to this, which limits how much may be omitted from the stream.
const ROUNDING_BYTES: u64 = 4096;

/// Longer holes are sent in parts, because hashing their zeros takes time and the receiver has a timeout.
const HOLE_BYTES_MAX: u64 = 8 << 30;

#[derive(Debug, Clone, Copy)]
pub struct SendOptions {
    /// Index into the order's list of volumes.
    pub ordinal: u32,
    /// A raw volume's size before rounding. Only this many bytes are sent if the rest is zeros.
    pub true_bytes: Option<u64>,
    /// The hash that the whole file must have.
    pub expected: Option<FileHash>,
    /// Threads that read.
    pub threads: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    pub file_bytes: u64,
    pub hash: FileHash,
}

/// Sends a file through a bounded channel, so that a slow receiver throttles the reads.
///
/// # Errors
/// See [`CopyError`]. A hash mismatch is returned before `End` is sent, so the receiver never accepts the file.
pub async fn send_file<S: DomainFile>(
    source: Arc<S>,
    sending: SendOptions,
    outgoing: &mpsc::Sender<Piece>,
    ports: CopyPorts<'_>,
) -> Result<Sent, CopyError> {
    source.sync().map_err(CopyError::Source)?;
    let file_bytes = source.stat().map_err(CopyError::Source)?.bytes;
    let bytes = sending.true_bytes.unwrap_or(file_bytes);
    if bytes > file_bytes || file_bytes - bytes >= ROUNDING_BYTES {
        return Err(CopyError::Stream(format!("cannot send {bytes} bytes of a file of {file_bytes} bytes")));
    }
    // A guest sees the whole file, and may have written up to its end.
    let bytes = if is_rounding(source.as_ref(), bytes..file_bytes)? { bytes } else { file_bytes };
    let mut units = Units::new(source.clone(), file_bytes).map_err(CopyError::Source)?;
    let mut pipeline = Pipeline::new(sending.threads);
    let pool = BufferPool::default();
    let mut stream = PieceStream::open(outgoing, ports.cancel, sending.ordinal, bytes, file_bytes).await?;
    let mut is_fed = false;
    loop {
        while !is_fed && !pipeline.is_full() {
            if ports.cancel.is_set() {
                return Err(CopyError::Cancelled);
            }
            let unit = units.next(|_| Ok(())).map_err(|error| match error {
                UnitsError::Map(error) | UnitsError::OnRun(error) => CopyError::Source(error),
            })?;
            let Some(unit) = unit else {
                is_fed = true;
                break;
            };
            let (source, pool) = (source.clone(), pool.clone());
            pipeline.push(move || read_piece(source.as_ref(), &pool, unit, bytes, file_bytes));
        }
        let Some(read) = pipeline.next().await? else { break };
        let read = read?;
        let done = (read.start + read.length as u64).min(bytes);
        stream.send_unit(read).await?;
        (ports.progress)(done, bytes);
    }
    let sent = stream.finish(file_bytes, sending.expected).await?;
    Ok(sent)
}

/// Whether the padding that rounding added is still all zeros.
fn is_rounding<S: DomainFile>(source: &S, added: Range<u64>) -> Result<bool, CopyError> {
    let mut bytes = vec![0; usize::try_from(added.end - added.start).unwrap_or_default()];
    source.read_at(&mut bytes, added.start).map_err(CopyError::Source)?;
    Ok(is_zero(&bytes))
}

/// A unit that was read. `bytes` is empty for one that is all hole.
pub(crate) struct ReadUnit {
    pub index: u64,
    pub start: u64,
    pub length: usize,
    pub bytes: Bytes,
    /// The data ranges, ascending. The rest is holes.
    pub data: Vec<Range<usize>>,
    pub sent_hash: UnitHash,
    pub file_hash: UnitHash,
}

fn read_piece<S: DomainFile>(
    source: &S,
    pool: &BufferPool,
    unit: Unit,
    bytes: u64,
    file_bytes: u64,
) -> Result<ReadUnit, CopyError> {
    if unit.data.is_empty() {
        let sent_hash = hash_unit(&[], unit.index, bytes);
        let file_hash = if bytes == file_bytes { sent_hash } else { hash_unit(&[], unit.index, file_bytes) };
        let Unit { index, start, length, .. } = unit;
        return Ok(ReadUnit { index, start, length, bytes: Bytes::new(), data: Vec::new(), sent_hash, file_hash });
    }
    let mut buffer = pool.take();
    read_unit(source, buffer.bytes_mut(), &unit)?;
    let all = buffer.bytes().get(..unit.length).unwrap_or_default();
    let sent_hash = hash_unit(all, unit.index, bytes);
    let file_hash = if bytes == file_bytes { sent_hash } else { hash_unit(all, unit.index, file_bytes) };
    let is_data = |run: &Range<usize>| !is_zero(all.get(run.clone()).unwrap_or_default());
    let data = unit.data.iter().filter(|run| is_data(run)).cloned().collect();
    let Unit { index, start, length, .. } = unit;
    Ok(ReadUnit { index, start, length, bytes: Bytes::from_owner(buffer), data, sent_hash, file_hash })
}

/// Sends a file's pieces in order.
pub(crate) struct PieceStream<'s> {
    outgoing: &'s mpsc::Sender<Piece>,
    cancel: &'s CancelFlag,
    bytes: u64,
    /// A hole that may continue in the next unit.
    hole: Option<Range<u64>>,
    sent_tree: TreeHash,
    file_tree: TreeHash,
}

impl<'s> PieceStream<'s> {
    /// Opens a stream of the first `bytes` bytes of a file of `file_bytes`.
    pub async fn open(
        outgoing: &'s mpsc::Sender<Piece>,
        cancel: &'s CancelFlag,
        ordinal: u32,
        bytes: u64,
        file_bytes: u64,
    ) -> Result<Self, CopyError> {
        let (sent_tree, file_tree) = (TreeHash::new(bytes), TreeHash::new(file_bytes));
        let stream = Self { outgoing, cancel, bytes, hole: None, sent_tree, file_tree };
        stream.put(Piece::Open { ordinal, bytes }).await?;
        Ok(stream)
    }

    async fn put(&self, piece: Piece) -> Result<(), CopyError> {
        // Cancellation also closes the channel.
        let gone = || if self.cancel.is_set() { CopyError::Cancelled } else { CopyError::ReceiverGone };
        self.outgoing.send(piece).await.map_err(|_| gone())
    }

    fn widen_hole(&mut self, to: u64) {
        let to = to.min(self.bytes);
        let from = self.hole.as_ref().map_or(to, |hole| hole.start);
        self.hole = Some(from..to);
    }

    async fn put_hole(&mut self) -> Result<(), CopyError> {
        match self.hole.take().filter(|hole| !hole.is_empty()) {
            Some(hole) => self.put(Piece::Hole { offset: hole.start, length: hole.end - hole.start }).await,
            None => Ok(()),
        }
    }

    /// Must be called for every unit, in order.
    pub async fn send_unit(&mut self, read: ReadUnit) -> Result<(), CopyError> {
        self.sent_tree.add(read.index, read.sent_hash);
        self.file_tree.add(read.index, read.file_hash);
        let start = read.start;
        // Start a hole, unless one continues from the previous unit.
        self.hole.get_or_insert(start..start);
        for run in read.data {
            let limit = usize::try_from(self.bytes.saturating_sub(start)).unwrap_or(usize::MAX);
            let run = run.start.min(limit)..run.end.min(limit);
            if run.is_empty() {
                continue;
            }
            let offset = start + run.start as u64;
            self.widen_hole(offset);
            self.put_hole().await?;
            self.hole = Some(offset + run.len() as u64..offset + run.len() as u64);
            self.put(Piece::Data { offset, bytes: read.bytes.slice(run) }).await?;
        }
        self.widen_hole(start + read.length as u64);
        if self.hole.as_ref().is_some_and(|hole| hole.end - hole.start >= HOLE_BYTES_MAX) {
            self.put_hole().await?;
        }
        Ok(())
    }

    /// Verifies the file's hash and ends the stream.
    pub async fn finish(mut self, file_bytes: u64, expected: Option<FileHash>) -> Result<Sent, CopyError> {
        self.put_hole().await?;
        let take =
            |tree: &mut TreeHash| std::mem::replace(tree, TreeHash::new(0)).finish().ok_or(CopyError::ThreadLost);
        let (sent_hash, hash) = (take(&mut self.sent_tree)?, take(&mut self.file_tree)?);
        if let Some(expected) = expected.filter(|expected| *expected != hash) {
            return Err(CopyError::HashMismatch { expected, found: hash });
        }
        self.put(Piece::End { bytes: self.bytes, hash: sent_hash }).await?;
        Ok(Sent { file_bytes, hash })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::UNIT_BYTES;

    /// Hashing zeros can take minutes, and a receiver that gets nothing for that long times out.
    #[tokio::test]
    async fn long_hole_is_sent_in_parts() {
        let bytes = 2 * HOLE_BYTES_MAX + UNIT_BYTES as u64;
        let (outgoing, mut incoming) = mpsc::channel(8);
        let cancel = CancelFlag::new();
        let mut stream = PieceStream::open(&outgoing, &cancel, 0, bytes, bytes).await.expect("it is open");
        let hash = hash_unit(&[], 1, bytes);
        for index in 0..bytes / UNIT_BYTES as u64 {
            let unit = ReadUnit {
                index,
                start: index * UNIT_BYTES as u64,
                length: UNIT_BYTES,
                bytes: Bytes::new(),
                data: Vec::new(),
                sent_hash: hash,
                file_hash: hash,
            };
            stream.send_unit(unit).await.expect("it is sent");
        }
        stream.finish(bytes, None).await.expect("it ends");
        drop(outgoing);
        let mut holes = Vec::new();
        while let Some(piece) = incoming.recv().await {
            if let Piece::Hole { offset, length } = piece {
                holes.push((offset, length));
            }
        }
        let part = HOLE_BYTES_MAX;
        assert_eq!(holes, [(0, part), (part, part), (2 * part, UNIT_BYTES as u64)]);
    }
}
