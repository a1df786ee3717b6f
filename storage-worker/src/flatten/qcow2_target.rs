//! Writes flattened layers as a qcow2 image: data and tables sequentially, then the refcounts, and the header after a
//! sync.
//!
//! Every cluster of the file is used exactly once, so the refcounts follow from the number of clusters. Checkpoints
//! are taken between L2 tables, which cover 512 MiB each.

use sdm_host_io::copy::UNIT_BYTES;
use std::sync::Arc;

use sdm_proto::failpoint;

use sdm_host_io::copy::Checkpoints;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::Prefix;
use sdm_host_io::volume::qcow2::BackingFile;
use sdm_host_io::volume::qcow2::NewImage;

use super::Chain;
use super::FlattenContext;
use super::FlattenError;
use super::Flattened;
use super::comparison::Comparison;
use super::plan::ClusterKind;
use super::plan::Planner;
use super::plan::TARGET_CLUSTER_BYTES;
use super::source_check::SourceCheck;
use super::stream::Stream;
use super::units::UnitRead;
use super::units::Zeros;
use super::units::read_unit;

/// Writes what the flattened layers hold to `target` as an image over `backing`. The file is new and empty, or holds
/// the prefix `context.done`.
///
/// # Errors
/// See [`FlattenError`]. No thread touches any of the files after it returned.
pub async fn flatten_to_qcow2(
    mut chain: Chain,
    target: Arc<dyn DomainFile>,
    virtual_bytes: u64,
    backing: Option<&BackingFile>,
    context: CopyContext<'_>,
) -> Result<Flattened, FlattenError> {
    if (chain.has_backing() || chain.baseline.is_some()) != backing.is_some() {
        return Err(FlattenError::Order(
            "the target's backing chain differs from that of the flattened layers".to_owned(),
        ));
    }
    let layers = chain.bytes();
    let threads = match &chain.baseline {
        // A job then holds two units.
        Some(baseline) => chain.read_threads(UNIT_BYTES).min(baseline.chain.read_threads(UNIT_BYTES)).div_ceil(2),
        None => chain.read_threads(UNIT_BYTES),
    };
    let zeros = if backing.is_some() { Zeros::Zero } else { Zeros::Unallocated };
    let mut sources = SourceCheck::resume(layers.clone(), virtual_bytes, context)?;
    let stream = Stream::new(target.clone(), &chain);
    let start = context.done.map_or(0, |done| done.offset);
    let checking = FlattenContext { progress: context.progress, cancel: context.cancel };
    let mut comparison =
        chain.baseline.take().map(|baseline| Comparison::new(*baseline, start..virtual_bytes, checking));
    let mut planner = Planner::new(chain, virtual_bytes).starting_at(start);
    let mut reading: Pipeline<'_, Result<(UnitRead, Option<UnitRead>), FlattenError>> = Pipeline::new(threads);
    let mut image = Image::new(stream, virtual_bytes, context.done).await?;
    let mut checkpoints = Checkpoints::new(&target, context, image.stream.position());
    let mut is_planned = false;
    loop {
        while !is_planned && !reading.is_full() {
            if context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let next = match &mut comparison {
                Some(comparison) => comparison.next(&mut planner)?,
                None => planner.next()?.map(|plan| (plan, None)),
            };
            let Some((plan, old)) = next else {
                is_planned = true;
                break;
            };
            let layers = layers.clone();
            let old = comparison.as_ref().map(|comparison| comparison.layers.clone()).zip(old);
            reading.push(move || {
                Ok((
                    read_unit(&layers, plan, zeros)?,
                    old.map(|(layers, plan)| read_unit(&layers, plan, zeros)).transpose()?,
                ))
            });
        }
        let Some(read) = checkpoints.next_of(&mut reading).await? else { break };
        let (mut read, old) = read?;
        if let Some((comparison, old)) = comparison.as_mut().zip(old) {
            comparison.subtract(planner.chain(), &mut read, &old).await?;
        }
        if image.layout.is_past_table(read.plan.start) && checkpoints.is_due(image.stream.position()) {
            let prefix = image.flush(read.plan.start).await?;
            checkpoints.begin(sources.saved_in(prefix)).await?;
        }
        image.take(&read).await?;
        sources.add(&read).await?;
        (context.progress)(read.plan.start + read.plan.length as u64, virtual_bytes);
    }
    drop(reading);
    checkpoints.finish().await?;
    sources.finish().await?;
    if let Some(comparison) = comparison {
        comparison.check.finish().await?;
    }
    (context.progress)(planner.position(), virtual_bytes);
    image.finish(backing).await
}

struct Image {
    stream: Stream,
    layout: NewImage,
}

impl Image {
    async fn new(mut stream: Stream, virtual_bytes: u64, done: Option<&Prefix>) -> Result<Self, FlattenError> {
        let mut layout = NewImage::new(virtual_bytes);
        match done {
            Some(done) => stream.resume(layout.restore(&done.clusters), done)?,
            // Reserve space for the header.
            None => drop(stream.append(&[]).await?),
        }
        Ok(Self { stream, layout })
    }

    /// Appends the L2 table that is being filled.
    async fn end_table(&mut self) -> Result<(), FlattenError> {
        if let Some((index, table)) = self.layout.leave() {
            let offset = self.stream.append_table(&table).await?;
            self.layout.place_l2(index, offset);
        }
        Ok(())
    }

    /// Writes everything before the guest address `offset`, which is past the current L2 table.
    async fn flush(&mut self, offset: u64) -> Result<Prefix, FlattenError> {
        self.end_table().await?;
        Ok(Prefix { offset, clusters: self.layout.clusters(), ..self.stream.flush().await? })
    }

    /// Appends a unit. Units must arrive in ascending guest order.
    async fn take(&mut self, read: &UnitRead) -> Result<(), FlattenError> {
        for (number, cluster) in read.plan.clusters.iter().enumerate() {
            let at = number * TARGET_CLUSTER_BYTES;
            let guest = read.plan.start + at as u64;
            if *cluster == ClusterKind::Unallocated || at >= read.plan.length {
                continue;
            }
            if let Some((l2_index, table)) = self.layout.enter(guest) {
                let offset = self.stream.append_table(&table).await?;
                self.layout.place_l2(l2_index, offset);
            }
            if *cluster == ClusterKind::Zero {
                if !failpoint::skips("plant.zeros-dropped") {
                    self.layout.zero(guest);
                }
                continue;
            }
            let hash = read.blocks.get(number).copied().flatten();
            let offset = self.stream.append_hashed(read.cluster(number), hash, read.origin_of(number)).await?;
            self.layout.data(guest, offset);
        }
        Ok(())
    }

    async fn finish(mut self, backing: Option<&BackingFile>) -> Result<Flattened, FlattenError> {
        self.end_table().await?;
        let l1_offset = self.stream.append_table(&self.layout.l1()).await?;
        let refcounts = NewImage::refcounts(self.stream.position());
        for block in refcounts.blocks() {
            self.stream.append(&block).await?;
        }
        let table_offset = self.stream.append_table(refcounts.table()).await?;
        let header = self.layout.header(l1_offset, table_offset, refcounts.table_clusters(), backing);
        self.stream.finish(&header).await
    }
}
