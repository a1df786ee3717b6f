//! Reads, decompresses and hashes a planned unit, and finds the clusters that hold only zeros.

use std::ops::Range;
use std::sync::Arc;

use sdm_proto::digest::NodeHash;
use sdm_proto::digest::hash_block;
use sdm_proto::runtime::Buffer;

use crate::copy::BlockHashes;
use crate::copy::Hashing;
use crate::copy::Pipeline;
use crate::copy::UNIT_BYTES;
use crate::copy::UnitHashes;
use crate::copy::hash_blocks;
use crate::driver::DIRECT_ALIGNMENT;

use super::FlattenError;
use super::chain::CompressedRun;
use super::chain::Content;
use super::chain::LayerBytes;
use super::plan::ClusterKind;
use super::plan::TARGET_CLUSTER_BYTES;
use super::plan::UnitPlan;

/// `qemu-img convert -W` writes up to this many clusters in any order.
const REORDERED_CLUSTERS_MAX: u64 = 16;

/// The most that one read of compressed clusters covers. Rounded to blocks, it fits a buffer.
const SPAN_BYTES_MAX: u64 = (UNIT_BYTES - 2 * TARGET_CLUSTER_BYTES) as u64;

/// A block of a layer's file: the layer, the offset and the hash.
pub(super) type StoredBlock = (usize, u64, Option<NodeHash>);

/// A range of a unit that is stored verbatim in a layer's file, and so can be reflinked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Origin {
    /// Counted from the unit's start.
    pub range: Range<usize>,
    pub layer: usize,
    pub offset: u64,
}

#[derive(Debug)]
pub(super) struct UnitRead {
    pub plan: UnitPlan,
    pub buffer: Buffer,
    /// The hash of each cluster.
    pub blocks: BlockHashes,
    /// The blocks that were read for their compressed clusters, if their layer is verified.
    pub compressed_blocks: Vec<StoredBlock>,
}

impl UnitRead {
    /// The bytes of one cluster; the last one of the guest's address space may be shorter.
    pub fn cluster(&self, number: usize) -> &[u8] {
        let end = ((number + 1) * TARGET_CLUSTER_BYTES).min(self.plan.length);
        self.buffer.bytes().get(number * TARGET_CLUSTER_BYTES..end).unwrap_or_default()
    }

    pub fn index(&self) -> u64 {
        self.plan.start / UNIT_BYTES as u64
    }

    pub fn hashes(&self, hashing: Hashing) -> UnitHashes {
        hashing.unit_of_blocks(
            self.index(),
            self.buffer.bytes().get(..self.plan.length).unwrap_or_default(),
            self.blocks,
        )
    }

    /// The layer and the offset that store a whole cluster verbatim.
    pub fn origin_of(&self, number: usize) -> Option<(usize, u64)> {
        let at = number * TARGET_CLUSTER_BYTES;
        let origin =
            self.origins().find(|origin| origin.range.start <= at && at + TARGET_CLUSTER_BYTES <= origin.range.end)?;
        Some((origin.layer, origin.offset + (at - origin.range.start) as u64))
    }

    /// The ranges that are stored verbatim in a layer's file.
    pub fn origins(&self) -> impl Iterator<Item = Origin> + '_ {
        self.plan.reads.iter().filter_map(|(range, content)| match content {
            Content::Data { layer, offset } => Some(Origin { range: range.clone(), layer: *layer, offset: *offset }),
            _ => None,
        })
    }
}

/// What clusters that hold only zeros become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Zeros {
    /// Without a backing file, unallocated clusters read as zeros.
    Unallocated,
    Zero,
}

/// The pipeline for `read_unit`. It adds a thread per core to those that wait for I/O, unless `threads` is 1.
pub(super) fn read_pipeline<R: Send + 'static>(layers: &[LayerBytes], threads: usize) -> Pipeline<R> {
    // These limits keep a job within 128 MiB. A thread takes about 2 MiB, and three times that with large clusters.
    let most = if layers.iter().any(|layer| layer.cluster_bytes > UNIT_BYTES / 4) { 10 } else { 24 };
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    Pipeline::new(if threads > 1 { (threads + cores()).min(most) } else { threads })
}

/// Reads a unit. Runs on any thread.
pub(super) fn read_unit(
    layers: &Arc<Vec<LayerBytes>>,
    mut plan: UnitPlan,
    zeros: Zeros,
) -> Result<UnitRead, FlattenError> {
    let mut buffer = Buffer::take();
    let bytes = buffer.bytes_mut();
    let mut filled = 0;
    // The last run of compressed clusters that was read, and the number of the first read after it.
    let mut run = CompressedRun::default();
    let mut run_end = 0;
    let mut compressed_blocks = Vec::new();
    for (number, (range, content)) in plan.reads.iter().enumerate() {
        bytes.get_mut(filled..range.start).unwrap_or_default().fill(0);
        filled = range.end;
        let part = bytes.get_mut(range.clone()).unwrap_or_default();
        match *content {
            Content::Data { layer, offset } => read_data(layers, layer, part, offset)?,
            Content::Compressed { layer, host, stored, within } => {
                if number >= run_end {
                    let (span, count) = compressed_span(layer, host, plan.reads.get(number..).unwrap_or_default());
                    run = layer_of(layers, layer)?.read_compressed(span)?;
                    run_end = number + count;
                    if layer_of(layers, layer)?.digest.is_some() {
                        compressed_blocks
                            .extend(run.blocks().map(|(offset, block)| (layer, offset, hash_block(block))));
                    }
                }
                layer_of(layers, layer)?.decompress(part, &run, host..host + stored, within)?;
            }
            Content::Unallocated | Content::Zero => part.fill(0),
        }
    }
    bytes.get_mut(filled..).unwrap_or_default().fill(0);
    let blocks = hash_blocks(bytes.get(..plan.length).unwrap_or_default());
    for (cluster, hash) in plan.clusters.iter_mut().zip(blocks) {
        if *cluster == ClusterKind::Data && hash.is_none() {
            *cluster = if zeros == Zeros::Zero { ClusterKind::Zero } else { ClusterKind::Unallocated };
        }
    }
    Ok(UnitRead { plan, buffer, blocks, compressed_blocks })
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

fn layer_of(layers: &Arc<Vec<LayerBytes>>, number: usize) -> Result<&LayerBytes, FlattenError> {
    layers.get(number).ok_or_else(|| FlattenError::Order(format!("there is no layer {number}")))
}

fn read_data(layers: &Arc<Vec<LayerBytes>>, layer: usize, part: &mut [u8], offset: u64) -> Result<(), FlattenError> {
    read_layer(layer_of(layers, layer)?, part, offset)
}

/// Reads the aligned part and the tail separately, because a raw file's end may be unaligned.
pub(super) fn read_layer(layer: &LayerBytes, part: &mut [u8], offset: u64) -> Result<(), FlattenError> {
    let aligned = part.len() - part.len() % DIRECT_ALIGNMENT;
    let (head, tail) = part.split_at_mut(aligned);
    layer.read(head, offset)?;
    if tail.is_empty() { Ok(()) } else { layer.read(tail, offset + aligned as u64) }
}
