//! Writes a layer's data and zeros into its parent. Only ranges that the layer hides are changed, so the chain reads the
//! same after any interruption, and a commit can start again.

use std::ops::Range;
use std::sync::Arc;

use super::pull::BATCH_BYTES;
use super::pull::BATCH_ENTRIES;
use super::pull::MergeContext;
use crate::copy::CopyError;
use crate::copy::is_zero;
use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::DomainFile;
use crate::driver::StorageError;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::flatten::ClusterKind;
use crate::flatten::FlattenError;
use crate::flatten::LayerFormat;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::ClusterAllocator;
use crate::volume::qcow2::Qcow2Error;

/// The most that one call reads or writes. It is the size of the largest cluster.
const CHUNK_BYTES: u64 = 2 << 20;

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

impl<'c> Commit<'c> {
    pub fn is_empty(&mut self) -> Result<bool, FlattenError> {
        Ok(self.next_held(0)?.is_none())
    }

    /// Refuses a commit that the lower volume cannot take, or that does not fit. Writes nothing.
    pub fn check(&mut self) -> Result<(), FlattenError> {
        let needed = match self.allocator()? {
            Some(mut allocator) => {
                let clusters = self.count_new_clusters(&mut allocator)?;
                let allocated = self.lower.stat().map_err(CopyError::Target)?.allocated_bytes;
                let spare = allocated.saturating_sub(allocator.bytes_in_use());
                allocator.bytes_for(clusters).saturating_sub(spare)
            }
            None if self.preallocated => 0,
            None => self.count_filled_holes()?,
        };
        let free = self.context.free_bytes;
        if needed > free { Err(FlattenError::NoRoom { needed, free }) } else { Ok(()) }
    }

    /// Writes, syncs and verifies. The caller must hold the lower volume's write lock, and its reads must bypass the page
    /// cache.
    pub fn write(&mut self) -> Result<(), FlattenError> {
        match self.allocator()? {
            Some(allocator) => self.write_qcow2(allocator)?,
            None => self.write_raw()?,
        }
        self.verify()
    }

    /// `None` if the lower volume is raw.
    fn allocator(&self) -> Result<Option<ClusterAllocator<'c>>, FlattenError> {
        let LayerFormat::Qcow2 { backing } = self.lower_format else { return Ok(None) };
        let allocator = ClusterAllocator::new(self.lower.as_ref(), Backing::of(backing), self.context.cancel);
        allocator.map(Some).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: Qcow2Error) -> FlattenError {
        if let Qcow2Error::Storage(error) = error {
            return write_failed(error);
        }
        FlattenError::of_layer(self.lower.entry(), error)
    }

    /// Reports progress, and fails if the commit is cancelled.
    fn check_in(&self, done_bytes: u64) -> Result<(), FlattenError> {
        (self.context.progress)(done_bytes, self.upper.virtual_bytes());
        if self.context.cancel.is_set() { Err(CopyError::Cancelled.into()) } else { Ok(()) }
    }

    fn next_held(&mut self, mut at: u64) -> Result<Option<HeldRange>, FlattenError> {
        let end = self.upper.virtual_bytes();
        while at < end {
            if self.context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let (kind, range) = self.upper.first_run(at..end)?;
            if kind != ClusterKind::Unallocated {
                return Ok(Some(HeldRange { range, is_data: kind == ClusterKind::Data }));
            }
            at = range.end;
        }
        Ok(None)
    }

    /// The parts of a range in which a raw lower volume has no holes.
    fn lower_data(&self, mut range: Range<u64>) -> Result<Vec<Range<u64>>, FlattenError> {
        let mut parts = Vec::new();
        while !range.is_empty() {
            let Some(data) = self.lower.next_data(range.start).map_err(CopyError::Target)? else { break };
            let part = data.start.max(range.start)..data.end.min(range.end);
            if part.is_empty() {
                break;
            }
            range.start = part.end;
            parts.push(part);
        }
        Ok(parts)
    }

    /// The bytes of data that go into holes of a raw volume.
    fn count_filled_holes(&mut self) -> Result<u64, FlattenError> {
        let mut bytes = 0;
        let mut at = 0;
        while let Some(HeldRange { range, is_data }) = self.next_held(at)? {
            at = range.end;
            self.check_in(0)?;
            if is_data {
                let present: u64 = self.lower_data(range.clone())?.iter().map(length).sum();
                bytes += length(&range) - present;
            }
        }
        Ok(bytes)
    }

    fn write_raw(&mut self) -> Result<(), FlattenError> {
        let mut buffer = AlignedBuffer::new();
        let mut batch_bytes = 0;
        let mut at = 0;
        while let Some(HeldRange { range, is_data }) = self.next_held(at)? {
            at = range.end;
            let parts = if is_data { vec![range] } else { self.lower_data(range)? };
            for chunk in parts.into_iter().flat_map(|part| chunks(part, CHUNK_BYTES)) {
                self.check_in(chunk.start)?;
                let bytes = buffer.first(length(&chunk));
                self.upper.read(bytes, chunk.start)?;
                if is_zero(bytes) {
                    self.zero_raw(chunk.clone(), bytes).map_err(write_failed)?;
                } else {
                    self.lower.write_at(bytes, chunk.start).map_err(write_failed)?;
                }
                batch_bytes += length(&chunk);
                if batch_bytes >= BATCH_BYTES {
                    self.lower.sync().map_err(write_failed)?;
                    batch_bytes = 0;
                }
            }
        }
        self.lower.sync().map_err(write_failed)
    }

    /// Not all storage can punch holes, and writing zeros over zeros would fill a thin array.
    fn zero_raw(&self, range: Range<u64>, buffer: &mut [u8]) -> Result<(), StorageError> {
        self.free_blocks(range.clone())?;
        self.lower.read_at(buffer, range.start)?;
        if is_zero(buffer) {
            return Ok(());
        }
        buffer.fill(0);
        self.lower.write_at(buffer, range.start)
    }

    fn free_blocks(&self, range: Range<u64>) -> Result<(), StorageError> {
        if self.preallocated { Ok(()) } else { self.lower.punch_hole(range).map(drop) }
    }

    /// An upper bound for the new clusters: data and missing L2 tables. Refuses clusters that cannot be replaced.
    fn count_new_clusters(&mut self, allocator: &mut ClusterAllocator<'_>) -> Result<u64, FlattenError> {
        let cluster_bytes = allocator.cluster_bytes();
        let end = self.upper.virtual_bytes();
        let is_boundary = |offset: u64| offset.is_multiple_of(cluster_bytes) || offset == end;
        let mut clusters = 0;
        let mut counted_table = None;
        let mut at = 0;
        while let Some(HeldRange { range, is_data }) = self.next_held(at)? {
            at = range.end;
            self.check_in(0)?;
            // The guest reads the rest of such a cluster from the lower volume.
            if !is_boundary(range.start) || !is_boundary(range.end) {
                return Err(self.failed(Qcow2Error::Unsupported("overwriting a part of a cluster".to_owned())));
            }
            for cluster in chunks(range, cluster_bytes) {
                let stored = allocator.stored(cluster.start).map_err(|error| self.failed(error))?;
                if !is_data && allocator.reads_zeros(stored) {
                    continue;
                }
                if is_data && stored.offset.is_none() {
                    clusters += 1;
                }
                let table = allocator.table_of(cluster.start);
                if counted_table != Some(table) && !allocator.has_table(table) {
                    clusters += 1;
                    counted_table = Some(table);
                }
            }
        }
        Ok(clusters)
    }

    fn write_qcow2(&mut self, mut allocator: ClusterAllocator<'_>) -> Result<(), FlattenError> {
        let clusters = self.count_new_clusters(&mut allocator)?;
        if clusters > 0 {
            allocator.make_room(clusters).map_err(|error| self.failed(error))?;
        }
        let cluster_bytes = allocator.cluster_bytes();
        let mut buffer = AlignedBuffer::new();
        let mut batch_bytes = 0;
        let mut batch_entries = 0;
        let mut at = 0;
        while let Some(HeldRange { range, is_data }) = self.next_held(at)? {
            at = range.end;
            for cluster in chunks(range, cluster_bytes) {
                self.check_in(cluster.start)?;
                let bytes = buffer.first(cluster_bytes);
                if is_data {
                    // This reads zeros past the end of the disk.
                    self.upper.read(bytes, cluster.start)?;
                }
                if is_data && !is_zero(bytes) {
                    allocator.replace(cluster.start, bytes).map_err(|error| self.failed(error))?;
                    batch_bytes += cluster_bytes;
                } else if let Some(offset) = allocator.discard(cluster.start).map_err(|error| self.failed(error))? {
                    self.free_blocks(offset..offset + cluster_bytes).map_err(write_failed)?;
                }
                batch_entries += 1;
                if batch_bytes >= BATCH_BYTES || batch_entries >= BATCH_ENTRIES {
                    self.enter_batch(&mut allocator)?;
                    batch_bytes = 0;
                    batch_entries = 0;
                }
            }
        }
        self.enter_batch(&mut allocator)?;
        allocator.finish().map_err(|error| self.failed(error))
    }

    fn enter_batch(&self, allocator: &mut ClusterAllocator<'_>) -> Result<(), FlattenError> {
        allocator.settle().map_err(|error| self.failed(error))?;
        allocator.enter().map_err(|error| self.failed(error))
    }

    /// Opens the lower volume again, which checks its tables, and compares it with all that the upper layer holds.
    fn verify(&mut self) -> Result<(), FlattenError> {
        let mut builder = ChainBuilder::default();
        builder.read_only_layer(self.lower.clone(), self.lower_format, self.context.cancel)?;
        let mut lower = builder.finish(0);
        let has_backing = matches!(self.lower_format, LayerFormat::Qcow2 { backing: Some(_) });
        let mut upper_buffer = AlignedBuffer::new();
        let mut lower_buffer = AlignedBuffer::new();
        let mut at = 0;
        while let Some(held) = self.next_held(at)? {
            let (kind, range) = lower.first_run(held.range)?;
            at = range.end;
            if kind == ClusterKind::Unallocated && has_backing {
                return Err(FlattenError::Order(format!("byte {} is still missing after the commit", range.start)));
            }
            if kind != ClusterKind::Data && !held.is_data {
                continue;
            }
            for chunk in chunks(range, CHUNK_BYTES) {
                self.check_in(self.upper.virtual_bytes())?;
                let expected = upper_buffer.first(length(&chunk));
                let found = lower_buffer.first(length(&chunk));
                self.upper.read(expected, chunk.start)?;
                lower.read(found, chunk.start)?;
                if found != expected {
                    let expected = blake3::hash(expected).into();
                    let found = blake3::hash(found).into();
                    return Err(CopyError::HashMismatch { expected, found }.into());
                }
            }
        }
        Ok(())
    }
}

/// Memory for direct I/O of one chunk.
struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    fn new() -> Self {
        Self(vec![0; CHUNK_BYTES as usize + DIRECT_ALIGNMENT])
    }

    fn first(&mut self, bytes: u64) -> &mut [u8] {
        let skew = self.0.as_ptr().align_offset(DIRECT_ALIGNMENT).min(DIRECT_ALIGNMENT);
        &mut self.0[skew..skew + bytes as usize]
    }
}

fn write_failed(error: StorageError) -> FlattenError {
    CopyError::target(error, CHUNK_BYTES).into()
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

fn chunks(range: Range<u64>, bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(bytes as usize).map(move |start| start..end.min(start + bytes))
}
