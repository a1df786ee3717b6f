//! Sends flattened layers as a qcow2 image, in file order, so that the receiver needs no seek.
//!
//! ```text
//!  header │ L1 │ L2, its data │ L2, its data │ … │ refcount blocks │ refcount table
//! ```
//! The layers' allocation maps fix this layout before any data is read. An allocated cluster that turns out to hold
//! only zeros therefore keeps its place, and is sent as a hole.

use sdm_host_io::copy::Pipeline;
use std::collections::BTreeMap;

use bytes::Bytes;
use sdm_proto::digest::NodeHash;
use sdm_proto::digest::hash_block;
use sdm_proto::runtime::Buffer;
use tokio::sync::mpsc;

use sdm_host_io::copy::BlockHashes;
use sdm_host_io::copy::ChunkStream;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::Hashing;
use sdm_host_io::copy::ReadUnit;
use sdm_host_io::copy::Sent;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::volume::qcow2::NewImage;

use super::Chain;
use super::FlattenContext;
use super::FlattenError;
use super::plan::ClusterKind;
use super::plan::Planner;
use super::plan::TARGET_CLUSTER_BYTES;
use super::plan::UNIT_CLUSTERS;
use super::sender::runs_of;
use super::source_check::SourceCheck;
use super::units::Zeros;
use super::units::read_unit;
use sdm_host_io::volume::qcow2::BackingFile;

const CLUSTER_BYTES: u64 = TARGET_CLUSTER_BYTES as u64;

/// Units that one L2 table maps.
const TABLE_UNITS: usize = TARGET_CLUSTER_BYTES / 8 / UNIT_CLUSTERS;

/// Guest bytes that one L2 table maps.
const TABLE_SPAN: u64 = (TABLE_UNITS * UNIT_BYTES) as u64;

/// One bit per cluster of a unit, set if the cluster is allocated.
type UnitMap = u16;
const _: () = assert!(UnitMap::BITS as usize == UNIT_CLUSTERS);

/// The data clusters and the zero clusters of each L2 table's units, by the table's index. A full disk of 16 TiB needs
/// 64 MiB.
type Allocation = BTreeMap<u64, [Vec<UnitMap>; 2]>;

/// What the header of an increment says besides its sizes.
pub struct Overlay {
    pub backing: BackingFile,
    pub extension: Vec<u8>,
}

/// Sends the flattened layers as the only file of a stream. It is an `overlay` if layers stay below them.
///
/// # Errors
/// See [`FlattenError`]. No thread touches any of the files after it returned.
pub async fn send_as_qcow2(
    chain: Chain,
    overlay: Option<Overlay>,
    outgoing: &mpsc::Sender<Chunk>,
    context: FlattenContext<'_>,
) -> Result<Sent, FlattenError> {
    if chain.has_backing() != overlay.is_some() {
        return Err(FlattenError::Order("only a complete chain can be sent as an image".to_owned()));
    }
    let virtual_bytes = chain.virtual_bytes();
    let layers = chain.bytes();
    let threads = chain.read_threads(UNIT_BYTES);
    let blake3 = chain.blake3;
    let mut planner = Planner::new(chain, virtual_bytes);
    let allocation = allocation_of(&mut planner, virtual_bytes, context)?;

    let mut layout = NewImage::new(virtual_bytes);
    let backing;
    (backing, layout.increment) = overlay.map(|overlay| (overlay.backing, overlay.extension)).unzip();
    let mut end = CLUSTER_BYTES + (layout.l1().len() as u64 * 8).next_multiple_of(CLUSTER_BYTES);
    for (index, [maps, _]) in &allocation {
        layout.place_l2(*index, end);
        end += (1 + maps.iter().map(|map| u64::from(map.count_ones())).sum::<u64>()) * CLUSTER_BYTES;
    }
    let refcounts = NewImage::refcounts(end);
    let table_offset = end + refcounts.table().len() as u64 * CLUSTER_BYTES;
    let hashing = Hashing::of_file(table_offset + refcounts.table_clusters() * CLUSTER_BYTES, blake3);

    let mut file = Clusters::new(ChunkStream::open(outgoing, context.cancel, 0, hashing, !blake3).await?, hashing);
    file.append(&layout.header(CLUSTER_BYTES, table_offset, refcounts.table_clusters(), backing.as_ref())).await?;
    file.append_table(&layout.l1()).await?;
    let mut sources = SourceCheck::new(layers.clone(), virtual_bytes, context);
    let mut reading = Pipeline::new(threads);
    for (index, [maps, zeros]) in &allocation {
        file.append_table(&l2_table(&mut layout, *index, maps, zeros, file.position + CLUSTER_BYTES)).await?;
        let mut units = units_of(*index, maps);
        loop {
            while !reading.is_full() {
                if context.cancel.is_set() {
                    return Err(CopyError::Cancelled.into());
                }
                let Some((start, map)) = units.next() else { break };
                let plan = planner.unit(start)?;
                let layers = layers.clone();
                reading.push(move || read_unit(&layers, plan, Zeros::Unallocated).map(|read| (read, map)));
            }
            let Some(read) = reading.next().await? else { break };
            let (read, map) = read?;
            sources.add(&read).await?;
            // The first map decides, because a file system may report cached zeros as data by now.
            for number in clusters_of(map) {
                file.append_hashed(read.cluster(number), read.blocks.get(number).copied().flatten()).await?;
            }
            (context.progress)(read.plan.start + read.plan.length as u64, virtual_bytes);
        }
    }
    sources.finish().await?;
    for block in refcounts.blocks() {
        file.append(&block).await?;
    }
    file.append_table(refcounts.table()).await?;
    (context.progress)(virtual_bytes, virtual_bytes);
    Ok(file.stream.finish(Checksums::default()).await?)
}

fn allocation_of(
    planner: &mut Planner,
    virtual_bytes: u64,
    context: FlattenContext<'_>,
) -> Result<Allocation, FlattenError> {
    let mut allocation = Allocation::new();
    while let Some(plan) = planner.next()? {
        if context.cancel.is_set() {
            return Err(CopyError::Cancelled.into());
        }
        let maps = allocation.entry(plan.start / TABLE_SPAN).or_insert_with(|| {
            // A heartbeat, so that the attempt does not look stalled.
            (context.progress)(0, virtual_bytes);
            [vec![0; TABLE_UNITS], vec![0; TABLE_UNITS]]
        });
        for (maps, kind) in maps.iter_mut().zip([ClusterKind::Data, ClusterKind::Zero]) {
            if let Some(map) = maps.get_mut((plan.start % TABLE_SPAN) as usize / UNIT_BYTES) {
                *map = plan.clusters.iter().rev().fold(0, |map, cluster| map << 1 | UnitMap::from(*cluster == kind));
            }
        }
    }
    Ok(allocation)
}

/// The guest address and the map of each unit of a table that has clusters.
fn units_of(table: u64, maps: &[UnitMap]) -> impl Iterator<Item = (u64, UnitMap)> + '_ {
    (table * TABLE_SPAN..).step_by(UNIT_BYTES).zip(maps.iter().copied()).filter(|(_, map)| *map != 0)
}

fn clusters_of(map: UnitMap) -> impl Iterator<Item = usize> {
    (0..UNIT_CLUSTERS).filter(move |number| map >> number & 1 == 1)
}

/// The L2 table whose data clusters follow each other from `offset` on.
fn l2_table(layout: &mut NewImage, index: u64, maps: &[UnitMap], zeros: &[UnitMap], mut offset: u64) -> Vec<u64> {
    layout.enter(index * TABLE_SPAN);
    for (start, map) in units_of(index, zeros) {
        for number in clusters_of(map) {
            layout.zero(start + number as u64 * CLUSTER_BYTES);
        }
    }
    for (start, map) in units_of(index, maps) {
        for number in clusters_of(map) {
            layout.data(start + number as u64 * CLUSTER_BYTES, offset);
            offset += CLUSTER_BYTES;
        }
    }
    layout.leave().map(|(_, table)| table).unwrap_or_default()
}

/// Packs the image's clusters into the units of its stream.
struct Clusters<'s> {
    stream: ChunkStream<'s>,
    hashing: Hashing,
    buffer: Buffer,
    blocks: BlockHashes,
    /// The offset of the next cluster.
    position: u64,
}

impl<'s> Clusters<'s> {
    fn new(stream: ChunkStream<'s>, hashing: Hashing) -> Self {
        Self { stream, hashing, buffer: Buffer::take(), blocks: BlockHashes::default(), position: 0 }
    }

    /// Appends one cluster, padded with zeros.
    async fn append(&mut self, bytes: &[u8]) -> Result<(), CopyError> {
        self.append_hashed(bytes, hash_block(bytes)).await
    }

    /// Appends numbers, big-endian, as whole clusters.
    async fn append_table(&mut self, table: &[u64]) -> Result<(), CopyError> {
        for part in table.chunks(TARGET_CLUSTER_BYTES / 8) {
            let bytes: Vec<u8> = part.iter().flat_map(|number| number.to_be_bytes()).collect();
            self.append(&bytes).await?;
        }
        Ok(())
    }

    /// Like `append`, with the cluster's hash. Sends the unit if it is full or ends the file.
    async fn append_hashed(&mut self, bytes: &[u8], hash: Option<NodeHash>) -> Result<(), CopyError> {
        let index = self.position / UNIT_BYTES as u64;
        let at = (self.position % UNIT_BYTES as u64) as usize;
        let filled = at + TARGET_CLUSTER_BYTES;
        let (head, tail) = self.buffer.bytes_mut()[at..filled].split_at_mut(bytes.len());
        head.copy_from_slice(bytes);
        tail.fill(0);
        self.blocks[at / TARGET_CLUSTER_BYTES] = hash;
        self.position += CLUSTER_BYTES;
        if filled < UNIT_BYTES && self.position < self.hashing.file_bytes {
            return Ok(());
        }
        let buffer = std::mem::replace(&mut self.buffer, Buffer::take());
        let blocks = std::mem::take(&mut self.blocks);
        let bytes = Bytes::from_owner(buffer).slice(..filled);
        let hashes = self.hashing.unit_of_blocks(index, &bytes, blocks);
        self.stream.send_unit(ReadUnit { bytes, data: runs_of(&blocks, filled), hashes }).await?;
        Ok(())
    }
}
