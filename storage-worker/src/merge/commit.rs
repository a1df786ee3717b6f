//! Writes a layer's data and zeros into its parent. Only ranges that the layer hides are changed, so the chain reads the
//! same after any interruption, and a commit can start again.

use std::ops::Range;
use std::sync::Arc;

use sdm_proto::runtime::Buffer;

use super::cluster_writer::ClusterWriter;
use super::pull::BATCH_BYTES;
use super::pull::BATCH_ENTRIES;
use super::pull::MergeContext;
use super::run_reader::PlannedRun;
use super::run_reader::Run;
use super::run_reader::RunReader;
use super::run_reader::run_bytes_max;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::flatten::ClusterKind;
use crate::flatten::FlattenError;
use crate::flatten::LayerFormat;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::copy::is_zero;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::ClusterAllocator;
use sdm_host_io::volume::qcow2::Qcow2Error;

/// A commit between two volumes of the same virtual size.
pub(crate) struct Commit<'c> {
    /// The layer alone, without its backing chain.
    pub upper: Chain,
    pub lower: &'c Arc<dyn DomainFile>,
    pub lower_format: LayerFormat<'c>,
    /// Whether the lower volume must keep its blocks.
    pub preallocated: bool,
    pub context: MergeContext<'c>,
}

/// A range in which the upper layer hides its parent.
struct HeldRange {
    range: Range<u64>,
    is_data: bool,
}

/// The size of the lower volume's clusters, and of the pieces that are hashed. A raw volume takes any range.
#[derive(Clone, Copy)]
struct Granularity {
    cluster_bytes: u64,
    piece_bytes: u64,
}

/// The result of a check, with which the write need not read the lower volume's tables again.
pub(crate) enum CheckedLower<'c> {
    Raw,
    Qcow2 { allocator: Box<ClusterAllocator<'c>>, new_clusters: u64 },
}

const RAW: Granularity = Granularity { cluster_bytes: 1, piece_bytes: UNIT_BYTES as u64 };

impl<'c> Commit<'c> {
    pub fn is_empty(&mut self) -> Result<bool, FlattenError> {
        Ok(self.next_held(0, RAW.cluster_bytes)?.is_none())
    }

    /// Refuses a commit that the lower volume cannot take, or that does not fit. Writes nothing.
    pub fn check(&mut self) -> Result<CheckedLower<'c>, FlattenError> {
        let free = self.context.free_bytes;
        let (checked, needed) = match self.allocator()? {
            Some(mut allocator) => {
                let new_clusters = self.count_new_clusters(&mut allocator)?;
                let allocated = self.lower.stat().map_err(CopyError::Target)?.allocated_bytes;
                let spare = allocated.saturating_sub(allocator.bytes_in_use());
                let needed = allocator.bytes_for(new_clusters).saturating_sub(spare);
                (CheckedLower::Qcow2 { allocator: Box::new(allocator), new_clusters }, needed)
            }
            None => (CheckedLower::Raw, self.raw_bytes_needed()?),
        };
        if needed > free { Err(FlattenError::NoRoom { needed, free }) } else { Ok(checked) }
    }

    /// The bytes that a raw volume gains, or 0 if the commit fits anyway.
    fn raw_bytes_needed(&mut self) -> Result<u64, FlattenError> {
        // Each hole is a wait for the storage, so they are looked up only if not all data fits.
        if self.preallocated || self.count_data(|range| Ok(length(&range)))? <= self.context.free_bytes {
            return Ok(0);
        }
        let mut lower = self.lower_chain()?;
        self.count_data(|range| hole_bytes(&mut lower, range))
    }

    /// Writes, syncs and verifies. The caller must have held the lower volume's write lock since the check, and its reads
    /// must bypass the page cache.
    pub fn write(&mut self, checked: CheckedLower<'_>) -> Result<(), FlattenError> {
        let (granularity, expected) = match checked {
            CheckedLower::Qcow2 { allocator, new_clusters } => {
                let cluster_bytes = allocator.cluster_bytes();
                let granularity = Granularity { cluster_bytes, piece_bytes: cluster_bytes };
                (granularity, self.write_qcow2(*allocator, new_clusters)?)
            }
            CheckedLower::Raw => (RAW, self.write_raw()?),
        };
        self.check_in(self.upper.virtual_bytes())?;
        let found = self.hash_lower(granularity)?;
        if found != expected {
            return Err(CopyError::HashMismatch { expected: expected.into(), found: found.into() }.into());
        }
        Ok(())
    }

    /// `None` if the lower volume is raw.
    fn allocator(&self) -> Result<Option<ClusterAllocator<'c>>, FlattenError> {
        let LayerFormat::Qcow2 { backing } = self.lower_format else { return Ok(None) };
        let allocator = ClusterAllocator::new(self.lower.as_ref(), Backing::of(backing), self.context.cancel);
        allocator.map(Some).map_err(|error| self.failed(error))
    }

    /// The lower volume without its backing chain. Opening it checks its tables.
    fn lower_chain(&self) -> Result<Chain, FlattenError> {
        let mut builder = ChainBuilder::default();
        builder.read_only_layer(self.lower.clone(), self.lower_format, self.context.cancel)?;
        Ok(builder.finish(0))
    }

    fn failed(&self, error: Qcow2Error) -> FlattenError {
        if let Qcow2Error::Storage(error) = error {
            return FlattenError::target(error);
        }
        FlattenError::of_layer(self.lower.entry(), error)
    }

    /// Reports progress, and fails if the commit is cancelled.
    fn check_in(&self, done_bytes: u64) -> Result<(), FlattenError> {
        (self.context.progress)(done_bytes, self.upper.virtual_bytes());
        if self.context.cancel.is_set() { Err(CopyError::Cancelled.into()) } else { Ok(()) }
    }

    /// The next held range, in whole clusters of the lower volume. One with data is short enough for one read.
    fn next_held(&mut self, mut at: u64, cluster_bytes: u64) -> Result<Option<HeldRange>, FlattenError> {
        let disk_end = self.upper.virtual_bytes();
        while at < disk_end {
            if self.context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let (kind, run) = self.upper.first_run(at..disk_end)?;
            if kind == ClusterKind::Unallocated {
                at = run.end;
                continue;
            }
            let start = at - at % cluster_bytes;
            let end = if run.end == disk_end { disk_end } else { run.end - run.end % cluster_bytes };
            if start < at || end == start {
                let range = start..disk_end.min(start + cluster_bytes);
                return self.mixed_cluster(range).map(Some);
            }
            let is_data = kind == ClusterKind::Data;
            let end = if is_data { end.min(start + run_bytes_max(cluster_bytes)) } else { end };
            return Ok(Some(HeldRange { range: start..end, is_data }));
        }
        Ok(None)
    }

    /// A cluster of the lower volume in which the upper layer has several runs.
    fn mixed_cluster(&mut self, range: Range<u64>) -> Result<HeldRange, FlattenError> {
        // The guest would read the rest of the cluster from the lower volume.
        if !holds_all(&mut self.upper, range.clone())? {
            return Err(self.failed(Qcow2Error::NotInPlace("overwriting a part of a cluster".to_owned())));
        }
        Ok(HeldRange { range, is_data: true })
    }

    /// The sum of `count` over the ranges of the upper layer's data.
    fn count_data(
        &mut self,
        mut count: impl FnMut(Range<u64>) -> Result<u64, FlattenError>,
    ) -> Result<u64, FlattenError> {
        let mut bytes = 0;
        let mut at = 0;
        while let Some(HeldRange { range, is_data }) = self.next_held(at, RAW.cluster_bytes)? {
            at = range.end;
            self.check_in(0)?;
            if is_data {
                bytes += count(range)?;
            }
        }
        Ok(bytes)
    }

    /// The next run of data, or the next part of the upper layer's zeros in which the raw volume has no hole.
    fn plan_raw(&mut self, lower: &mut Chain, mut at: u64) -> Result<Option<PlannedRun>, FlattenError> {
        while let Some(HeldRange { range, is_data }) = self.next_held(at, RAW.cluster_bytes)? {
            if is_data {
                return Ok(Some(PlannedRun { read: Some(self.upper.plan_read(range.clone())?), range }));
            }
            let (kind, run) = lower.first_run(range)?;
            if kind == ClusterKind::Data {
                return Ok(Some(PlannedRun { range: run.start..run.end.min(run.start + RAW.piece_bytes), read: None }));
            }
            at = run.end;
        }
        Ok(None)
    }

    /// Returns the hash of what it has written.
    fn write_raw(&mut self) -> Result<blake3::Hash, FlattenError> {
        let mut lower = self.lower_chain()?;
        let mut runs = RunReader::new(&self.upper, RAW.piece_bytes);
        let mut writer = ClusterWriter::new(self.lower);
        let mut hasher = blake3::Hasher::new();
        let mut batch_bytes = 0;
        while let Some(run) = runs.next(|at| self.plan_raw(&mut lower, at))? {
            self.check_in(run.range.start)?;
            add_hashes(&mut hasher, &run);
            let range = run.range.clone();
            let preallocated = self.preallocated;
            match run.clusters().find_map(|(_, data)| data) {
                Some(data) => writer.write(range.start, &run.bytes, data.part)?,
                None => writer.submit(move |file| zero_raw(file, range, preallocated))?,
            }
            batch_bytes += length(&run.range);
            if batch_bytes >= BATCH_BYTES {
                writer.sync_behind()?;
                batch_bytes = 0;
            }
        }
        writer.drain()?;
        self.lower.sync().map_err(FlattenError::target)?;
        Ok(hasher.finalize())
    }

    /// An upper bound for the new clusters: data and missing L2 tables. Refuses clusters that cannot be replaced.
    fn count_new_clusters(&mut self, allocator: &mut ClusterAllocator<'_>) -> Result<u64, FlattenError> {
        let cluster_bytes = allocator.cluster_bytes();
        let mut clusters = 0;
        let mut counted_table = None;
        let mut at = 0;
        while let Some(HeldRange { range, is_data }) = self.next_held(at, cluster_bytes)? {
            at = range.end;
            self.check_in(0)?;
            for guest in range.step_by(cluster_bytes as usize) {
                let stored = allocator.stored(guest).map_err(|error| self.failed(error))?;
                if !is_data && allocator.reads_zeros(stored) {
                    continue;
                }
                if is_data && stored.offset.is_none() {
                    clusters += 1;
                }
                let table = allocator.table_of(guest);
                if counted_table != Some(table) && !allocator.has_table(table) {
                    clusters += 1;
                    counted_table = Some(table);
                }
            }
        }
        Ok(clusters)
    }

    fn plan_qcow2(&mut self, at: u64, cluster_bytes: u64) -> Result<Option<PlannedRun>, FlattenError> {
        let Some(HeldRange { range, is_data }) = self.next_held(at, cluster_bytes)? else { return Ok(None) };
        let read = if is_data { Some(self.upper.plan_read(whole_clusters(&range, cluster_bytes))?) } else { None };
        Ok(Some(PlannedRun { range, read }))
    }

    /// Returns the hash of what it has written.
    fn write_qcow2(
        &mut self,
        mut allocator: ClusterAllocator<'_>,
        new_clusters: u64,
    ) -> Result<blake3::Hash, FlattenError> {
        if new_clusters > 0 {
            allocator.make_room(new_clusters).map_err(|error| self.failed(error))?;
        }
        let cluster_bytes = allocator.cluster_bytes();
        let mut runs = RunReader::new(&self.upper, cluster_bytes);
        let mut writer = ClusterWriter::new(self.lower);
        let mut hasher = blake3::Hasher::new();
        let mut batch_bytes = 0;
        let mut batch_entries = 0;
        while let Some(run) = runs.next(|at| self.plan_qcow2(at, cluster_bytes))? {
            self.check_in(run.range.start)?;
            add_hashes(&mut hasher, &run);
            for (guest, data) in run.clusters() {
                if let Some(data) = data {
                    let offset = allocator.replace(guest).map_err(|error| self.failed(error))?;
                    writer.write(offset, &run.bytes, data.part)?;
                    batch_bytes += cluster_bytes;
                } else if let Some(offset) = allocator.discard(guest).map_err(|error| self.failed(error))?
                    && !self.preallocated
                {
                    writer.free(offset..offset + cluster_bytes)?;
                }
                batch_entries += 1;
                if batch_bytes >= BATCH_BYTES || batch_entries >= BATCH_ENTRIES {
                    if allocator.has_changes() {
                        self.enter_batch(&mut writer, &mut allocator)?;
                    } else {
                        writer.sync_behind()?;
                    }
                    self.check_in(guest)?;
                    batch_bytes = 0;
                    batch_entries = 0;
                }
            }
        }
        self.enter_batch(&mut writer, &mut allocator)?;
        allocator.finish().map_err(|error| self.failed(error))?;
        Ok(hasher.finalize())
    }

    fn enter_batch(
        &self,
        writer: &mut ClusterWriter,
        allocator: &mut ClusterAllocator<'_>,
    ) -> Result<(), FlattenError> {
        writer.drain()?;
        allocator.settle().map_err(|error| self.failed(error))?;
        allocator.enter().map_err(|error| self.failed(error))
    }

    /// Opens the lower volume again, and hashes what it now has in all ranges that the upper layer holds.
    fn hash_lower(&mut self, granularity: Granularity) -> Result<blake3::Hash, FlattenError> {
        let mut lower = self.lower_chain()?;
        let mut runs = RunReader::new(&lower, granularity.piece_bytes);
        let mut hasher = blake3::Hasher::new();
        while let Some(run) = runs.next(|at| self.plan_read_back(&mut lower, at, granularity.cluster_bytes))? {
            self.check_in(self.upper.virtual_bytes())?;
            add_hashes(&mut hasher, &run);
        }
        Ok(hasher.finalize())
    }

    /// The next range of the lower volume to verify. Zeros that its tables or holes show are not read.
    fn plan_read_back(
        &mut self,
        lower: &mut Chain,
        mut at: u64,
        cluster_bytes: u64,
    ) -> Result<Option<PlannedRun>, FlattenError> {
        let has_backing = matches!(self.lower_format, LayerFormat::Qcow2 { backing: Some(_) });
        while let Some(HeldRange { mut range, is_data }) = self.next_held(at, cluster_bytes)? {
            let mut needs_read = is_data;
            if !is_data {
                let (kind, run) = lower.first_run(range)?;
                needs_read = kind == ClusterKind::Data;
                range = if needs_read { run.start..run.end.min(run.start + run_bytes_max(cluster_bytes)) } else { run };
            }
            if has_backing && !holds_all(lower, range.clone())? {
                let message = format!("a cluster from byte {} on is still missing after the commit", range.start);
                return Err(FlattenError::Order(message));
            }
            if needs_read {
                let read = match self.lower_format {
                    LayerFormat::Raw => lower.plan_raw_read(range.clone()),
                    LayerFormat::Qcow2 { .. } => lower.plan_read(whole_clusters(&range, cluster_bytes))?,
                };
                return Ok(Some(PlannedRun { range, read: Some(read) }));
            }
            at = range.end;
        }
        Ok(None)
    }
}

/// Adds the pieces that are not zeros, each with its guest address.
fn add_hashes(hasher: &mut blake3::Hasher, run: &Run) {
    if run.bytes.is_empty() {
        return;
    }
    for (guest, data) in run.clusters() {
        if let Some(data) = data {
            hasher.update(&guest.to_le_bytes()).update(data.hash.as_bytes());
        }
    }
}

/// Not all storage can punch holes, and writing zeros over zeros would fill a thin array.
fn zero_raw(file: &dyn DomainFile, range: Range<u64>, preallocated: bool) -> Result<(), StorageError> {
    if !preallocated {
        file.punch_hole(range.clone())?;
    }
    let mut buffer = Buffer::take();
    let bytes = &mut buffer.bytes_mut()[..length(&range) as usize];
    file.read_at(bytes, range.start)?;
    if is_zero(bytes) {
        return Ok(());
    }
    bytes.fill(0);
    file.write_at(bytes, range.start)
}

/// The bytes of a range that the chain does not hold.
fn hole_bytes(chain: &mut Chain, mut range: Range<u64>) -> Result<u64, FlattenError> {
    let mut bytes = 0;
    while !range.is_empty() {
        let (kind, run) = chain.first_run(range.clone())?;
        if kind == ClusterKind::Unallocated {
            bytes += length(&run);
        }
        range.start = run.end;
    }
    Ok(bytes)
}

fn holds_all(chain: &mut Chain, range: Range<u64>) -> Result<bool, FlattenError> {
    Ok(hole_bytes(chain, range)? == 0)
}

/// The last cluster of a disk may reach beyond its end, where a chain reads zeros.
fn whole_clusters(range: &Range<u64>, cluster_bytes: u64) -> Range<u64> {
    range.start..range.end.next_multiple_of(cluster_bytes)
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}
