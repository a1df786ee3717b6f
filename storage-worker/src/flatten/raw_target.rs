//! Writes flattened layers as a sparse raw volume. The work is divided into units of `UNIT_BYTES`, which threads read
//! and write. A cluster of a unit that holds no data stays a hole.

use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::UNIT_BYTES;
use std::sync::Arc;

use sdm_host_io::copy::Checkpoints;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::FileHasher;
use sdm_host_io::copy::Hashing;
use sdm_host_io::driver::DomainFile;

use super::Chain;
use super::FlattenError;
use super::Flattened;
use super::layer_bytes::LayerBytes;
use super::plan::ClusterKind;
use super::plan::Planner;
use super::plan::TARGET_CLUSTER_BYTES;
use super::source_check::SourceCheck;
use super::stream::Sharing;
use super::stream::write_run;
use super::units::Origin;
use super::units::UnitRead;
use super::units::Zeros;
use super::units::read_unit;

/// Writes the guest data of all layers to `target`, which is new and empty or holds the prefix `context.done`.
///
/// # Errors
/// See [`FlattenError`]. No thread touches any of the files after it returned.
pub async fn flatten_to_raw(
    chain: Chain,
    target: Arc<dyn DomainFile>,
    bytes: u64,
    context: CopyContext<'_>,
) -> Result<Flattened, FlattenError> {
    if chain.has_backing() {
        return Err(FlattenError::Order("a raw volume cannot have a backing file".to_owned()));
    }
    target.extend_to(bytes).map_err(FlattenError::target)?;
    let layers = chain.bytes();
    let threads = if target.io_threads() > 1 { chain.read_threads(UNIT_BYTES) } else { 1 };
    let sharing = Sharing::new(chain.may_share_blocks);
    let hashing = Hashing::of_file(bytes, chain.blake3);
    let done = context.done.cloned().unwrap_or_default();
    let mut sources = SourceCheck::resume(layers.clone(), bytes, context)?;
    let mut hasher = FileHasher::resume(hashing, &done)?;
    let mut planner = Planner::new(chain, bytes).starting_at(done.offset);
    let mut checkpoints = Checkpoints::new(&target, context, done.data_bytes);
    let mut data_bytes = done.data_bytes;
    let mut pipeline = Pipeline::new(threads);
    loop {
        while !pipeline.is_full() {
            if context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let Some(plan) = planner.next_of_raw()? else { break };
            let layers = layers.clone();
            let target = target.clone();
            let sharing = sharing.clone();
            pipeline.push(move || {
                let read = read_unit(&layers, plan, Zeros::Unallocated)?;
                write_unit(target.as_ref(), &layers, &read, &sharing).map_err(FlattenError::target)?;
                Ok::<_, FlattenError>((read.hashes(hashing), read))
            });
        }
        let Some(written) = checkpoints.next_of(&mut pipeline).await? else { break };
        let (hashes, read) = written?;
        hasher.add(hashes);
        sources.add(&read).await?;
        let end = read.plan.start + read.plan.length as u64;
        (context.progress)(end, bytes);
        data_bytes += (read.blocks.iter().flatten().count() * TARGET_CLUSTER_BYTES) as u64;
        if end < bytes && checkpoints.is_due(data_bytes) {
            checkpoints.begin(sources.saved_in(hasher.prefix(end, data_bytes))).await?;
        }
    }
    drop(pipeline);
    checkpoints.finish().await?;
    sources.finish().await?;
    (context.progress)(bytes, bytes);
    target.sync().map_err(FlattenError::target)?;
    Ok(Flattened { file_bytes: bytes, checksums: hasher.finish()?.1 })
}

/// Writes or reflinks the clusters that hold data.
fn write_unit(
    target: &dyn DomainFile,
    layers: &[LayerBytes],
    read: &UnitRead,
    sharing: &Sharing,
) -> Result<(), sdm_host_io::driver::StorageError> {
    let origins: Vec<Origin> = read.origins().collect();
    let bytes = read.buffer.bytes().get(..read.plan.length).unwrap_or_default();
    let mut start = None;
    for (number, at) in
        (0..=read.plan.length.div_ceil(TARGET_CLUSTER_BYTES)).map(|number| (number, number * TARGET_CLUSTER_BYTES))
    {
        let is_data = at < read.plan.length && read.plan.clusters.get(number) == Some(&ClusterKind::Data);
        match (is_data, start) {
            (true, None) => start = Some(at),
            (false, Some(from)) => {
                let run = from..at.min(read.plan.length);
                write_run(target, layers, bytes, run, read.plan.start, &origins, sharing)?;
                start = None;
            }
            _ => {}
        }
    }
    Ok(())
}
