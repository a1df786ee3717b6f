//! Plans the reads of a range of guest addresses from the tables, and does them on any thread.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::copy::filled_buffer;
use sdm_host_io::driver::DIRECT_ALIGNMENT;

use super::Chain;
use super::FlattenError;
use super::layer::Content;
use super::layer_bytes::CompressedRun;
use super::layer_bytes::LayerBytes;

/// `qemu-img convert -W` writes up to this many clusters in any order.
const REORDERED_CLUSTERS_MAX: u64 = 16;

/// The most that one read of compressed clusters covers. Rounded to blocks, it fits a buffer.
const SPAN_BYTES_MAX: u64 = (UNIT_BYTES - 2 * sdm_proto::digest::BLOCK_BYTES) as u64;

/// The parts of a buffer that are to be read, ascending and disjoint. The rest is zeros.
pub(super) type Reads = Vec<(Range<usize>, Content)>;

/// A planned read of what a guest sees through all layers.
#[derive(Debug)]
pub(crate) struct RangeRead {
    layers: Arc<Vec<LayerBytes>>,
    length: usize,
    reads: Reads,
}

impl RangeRead {
    pub fn read(&self) -> Result<Bytes, FlattenError> {
        filled_buffer(self.length, |buffer| self.read_into(buffer))
    }

    pub(super) fn read_into(&self, buffer: &mut [u8]) -> Result<(), FlattenError> {
        fill(&self.layers, &self.reads, buffer, |_, _| {})
    }
}

impl Chain {
    /// Zeros follow the chain's end.
    pub(crate) fn plan_read(&mut self, range: Range<u64>) -> Result<RangeRead, FlattenError> {
        let length = (range.end - range.start) as usize;
        let mut reads = Reads::new();
        self.add_reads(range.start, 0..length, &mut reads)?;
        Ok(RangeRead { layers: self.bytes(), length, reads })
    }

    /// Like `plan_read`, for a chain of one raw layer. It does not ask the storage for the holes.
    pub(crate) fn plan_raw_read(&self, range: Range<u64>) -> RangeRead {
        let length = (range.end - range.start) as usize;
        let reads = vec![(0..length, Content::Data { layer: 0, offset: range.start })];
        RangeRead { layers: self.bytes(), length, reads }
    }

    /// Adds the reads for a part of a buffer that begins at the guest address `start`.
    pub(super) fn add_reads(&mut self, start: u64, part: Range<usize>, reads: &mut Reads) -> Result<(), FlattenError> {
        let mut at = part.start;
        while at < part.end {
            let (content, length) = self.view_at(start + at as u64, (part.end - at) as u64)?;
            let length = (length as usize).clamp(1, part.end - at);
            match (content, reads.last_mut()) {
                (Content::Unallocated | Content::Zero, _) => {}
                (content, Some((range, last))) if range.end == at && is_contiguous(*last, content, range.len()) => {
                    range.end += length;
                }
                (content, _) => reads.push((at..at + length, content)),
            }
            at += length;
        }
        Ok(())
    }
}

/// Whether a range begins in the same file where the one before ends.
fn is_contiguous(last: Content, content: Content, length: usize) -> bool {
    match (last, content) {
        (Content::Data { layer, offset }, Content::Data { layer: same, offset: next }) => {
            layer == same && offset + length as u64 == next
        }
        _ => false,
    }
}

/// Fills all of `buffer`. `on_compressed` gets the number of a layer and each run of compressed clusters that was read.
pub(super) fn fill(
    layers: &[LayerBytes],
    reads: &[(Range<usize>, Content)],
    buffer: &mut [u8],
    mut on_compressed: impl FnMut(usize, &CompressedRun),
) -> Result<(), FlattenError> {
    let mut filled = 0;
    // The last run of compressed clusters that was read, and the number of the first read after it.
    let mut run = CompressedRun::default();
    let mut run_end = 0;
    for (number, (range, content)) in reads.iter().enumerate() {
        buffer[filled..range.start].fill(0);
        filled = range.end;
        let part = &mut buffer[range.clone()];
        match *content {
            Content::Data { layer, offset } => read_data(&layers[layer], part, offset)?,
            Content::Compressed { layer, host, stored, within } => {
                if number >= run_end {
                    let (span, count) = compressed_span(layer, host, &reads[number..]);
                    run = layers[layer].read_compressed(span)?;
                    run_end = number + count;
                    on_compressed(layer, &run);
                }
                layers[layer].decompress(part, &run, host..host + stored, within)?;
            }
            Content::Unallocated | Content::Zero => part.fill(0),
        }
    }
    buffer[filled..].fill(0);
    Ok(())
}

/// The bytes that hold the first reads, which are nearby compressed clusters of `layer`, and the number of those reads.
fn compressed_span(layer: usize, start: u64, reads: &[(Range<usize>, Content)]) -> (Range<u64>, usize) {
    let mut span = start..start;
    let mut total = 0;
    let mut count = 0;
    for (_, content) in reads {
        let Content::Compressed { layer: same, host, stored, .. } = *content else { break };
        let wider = span.start.min(host)..span.end.max(host + stored);
        total += stored;
        let most = (total + REORDERED_CLUSTERS_MAX * stored).min(SPAN_BYTES_MAX);
        if same != layer || (count > 0 && wider.end - wider.start > most) {
            break;
        }
        span = wider;
        count += 1;
    }
    (span, count)
}

/// Reads the aligned part and the tail separately, because a raw file's end may be unaligned.
fn read_data(layer: &LayerBytes, part: &mut [u8], offset: u64) -> Result<(), FlattenError> {
    let aligned = part.len() - part.len() % DIRECT_ALIGNMENT;
    let (head, tail) = part.split_at_mut(aligned);
    layer.read(head, offset)?;
    if tail.is_empty() { Ok(()) } else { layer.read(tail, offset + aligned as u64) }
}
