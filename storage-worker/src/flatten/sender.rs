//! Sends flattened layers as a raw image, in a stream of chunks that omits zeros.

use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::UNIT_BYTES;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::mpsc;

use sdm_host_io::copy::BlockHashes;
use sdm_host_io::copy::ChunkStream;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::Hashing;
use sdm_host_io::copy::ReadUnit;
use sdm_host_io::copy::Sent;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;

use super::Chain;
use super::FlattenContext;
use super::FlattenError;
use super::plan::Planner;
use super::plan::TARGET_CLUSTER_BYTES;
use super::source_check::SourceCheck;
use super::units::Zeros;
use super::units::read_unit;

/// Sends what a guest sees through all layers, as the file of this ordinal, through a bounded channel.
///
/// # Errors
/// See [`FlattenError`]. No thread touches any of the files after it returned.
pub async fn send_flattened(
    chain: Chain,
    ordinal: u32,
    outgoing: &mpsc::Sender<Chunk>,
    context: FlattenContext<'_>,
) -> Result<Sent, FlattenError> {
    if chain.has_backing() {
        return Err(FlattenError::Order("only a complete chain can be sent as an image".to_owned()));
    }
    let bytes = chain.virtual_bytes();
    let layers = chain.bytes();
    let threads = chain.read_threads(UNIT_BYTES);
    let hashing = Hashing::of_file(bytes, chain.blake3);
    let mut sources = SourceCheck::new(layers.clone(), bytes, context);
    let mut planner = Planner::new(chain, bytes);
    let mut pipeline = Pipeline::new(threads);
    let mut stream = ChunkStream::open(outgoing, context.cancel, ordinal, hashing, !hashing.blake3).await?;
    loop {
        while !pipeline.is_full() {
            if context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let Some(plan) = planner.next_of_raw()? else { break };
            let layers = layers.clone();
            pipeline
                .push(move || read_unit(&layers, plan, Zeros::Unallocated).map(|read| (read.hashes(hashing), read)));
        }
        let Some(read) = pipeline.next().await? else { break };
        let (hashes, read) = read?;
        sources.add(&read).await?;
        let unit =
            ReadUnit { data: runs_of(&read.blocks, read.plan.length), bytes: Bytes::from_owner(read.buffer), hashes };
        (context.progress)(stream.send_unit(unit).await?, bytes);
    }
    sources.finish().await?;
    (context.progress)(bytes, bytes);
    Ok(stream.finish(Checksums::default()).await?)
}

/// The ranges of a unit of `length` bytes whose clusters are not all zeros.
pub(super) fn runs_of(blocks: &BlockHashes, length: usize) -> Vec<Range<usize>> {
    let mut data: Vec<Range<usize>> = Vec::new();
    for (number, hash) in blocks.iter().enumerate() {
        let start = number * TARGET_CLUSTER_BYTES;
        let end = ((number + 1) * TARGET_CLUSTER_BYTES).min(length);
        if hash.is_none() || start >= end {
            continue;
        }
        match data.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => data.push(start..end),
        }
    }
    data
}
