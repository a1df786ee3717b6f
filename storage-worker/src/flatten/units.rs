//! Reads, decompresses and hashes a planned unit, and finds the clusters that hold only zeros.

use std::ops::Range;

use sdm_proto::digest::NodeHash;
use sdm_proto::digest::hash_block;
use sdm_proto::runtime::Buffer;

use sdm_host_io::copy::BlockHashes;
use sdm_host_io::copy::Hashing;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::copy::UnitHashes;
use sdm_host_io::copy::hash_blocks;

use super::FlattenError;
use super::layer::Content;
use super::layer_bytes::LayerBytes;
use super::plan::ClusterKind;
use super::plan::TARGET_CLUSTER_BYTES;
use super::plan::UnitPlan;
use super::range_read::fill;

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

/// Reads a unit. Runs on any thread.
pub(super) fn read_unit(layers: &[LayerBytes], mut plan: UnitPlan, zeros: Zeros) -> Result<UnitRead, FlattenError> {
    let mut buffer = Buffer::take();
    let bytes = buffer.bytes_mut();
    let mut compressed_blocks = Vec::new();
    fill(layers, &plan.reads, bytes, |layer, run| {
        if layers[layer].digest.is_some() {
            compressed_blocks.extend(run.blocks().map(|(offset, block)| (layer, offset, hash_block(block))));
        }
    })?;
    let blocks = hash_blocks(bytes.get(..plan.length).unwrap_or_default());
    for (cluster, hash) in plan.clusters.iter_mut().zip(blocks) {
        if *cluster == ClusterKind::Data && hash.is_none() {
            *cluster = if zeros == Zeros::Zero { ClusterKind::Zero } else { ClusterKind::Unallocated };
        }
    }
    Ok(UnitRead { plan, buffer, blocks, compressed_blocks })
}
