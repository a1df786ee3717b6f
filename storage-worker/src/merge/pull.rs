//! Copies a layer's clusters into its child in batches. Each batch is synced and read back before any table refers to
//! it.

use super::cluster_writer::ClusterWriter;
use super::run_reader::PlannedRun;
use super::run_reader::RunReader;
use super::run_reader::run_bytes_max;
use crate::flatten::Chain;
use crate::flatten::ClusterKind;
use crate::flatten::FlattenError;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::filled_buffer;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::ClusterAllocator;
use sdm_host_io::volume::qcow2::Qcow2Error;
use std::ops::Range;
use std::sync::Arc;

/// The data limit for a batch. A power failure leaks at most this much.
pub(super) const BATCH_BYTES: u64 = 32 << 20;
/// The cluster limit for a batch, which keeps batches small if the clusters are small.
const BATCH_CLUSTERS: u64 = 512;
/// The entry limit for a batch, including zero entries, which have no data. Each needs 16 bytes of memory, and at worst
/// its own table.
pub(super) const BATCH_ENTRIES: u64 = 1 << 15;

/// The callbacks of a running merge.
#[derive(Clone, Copy)]
pub struct MergeContext<'p> {
    /// Bytes of the guest's address space that are done, and all of them.
    pub progress: &'p (dyn Fn(u64, u64) + Send + Sync),
    /// Checked before each run of clusters.
    pub cancel: &'p CancelFlag,
    /// Free space on the child's file system. The merge starts only if everything fits.
    pub free_bytes: u64,
}

/// A cluster that was written and is to be read back.
#[derive(Clone, Copy)]
struct Written {
    offset: u64,
    hash: blake3::Hash,
}

struct Pull<'m, 'f> {
    chain: Chain,
    allocator: ClusterAllocator<'f>,
    /// The same file, read past the page cache where that is possible.
    reader: &'m Arc<dyn DomainFile>,
    context: MergeContext<'m>,
    writer: ClusterWriter,
    read_backs: Pipeline<'static, Result<(), CopyError>>,
    written: Vec<Written>,
    /// Data bytes in the current batch.
    batch_bytes: u64,
    /// Entries in the current batch, including zero entries.
    batch_entries: u64,
    batch_bytes_max: u64,
    freeing: Option<Freeing<'f>>,
}

/// Frees the clusters of the merged layer's file as soon as the child hides them.
struct Freeing<'f> {
    merged: &'f dyn DomainFile,
    child: &'f dyn DomainFile,
    /// The guest address up to which the child holds all that the merged layer had.
    done: u64,
}

/// Copies into `child` the clusters that only the flattened layer of `chain` holds. It can be restarted. `reader` is
/// the same file as `child`, and the caller must hold the file's write lock.
///
/// # Errors
/// An image is invalid or was not created by sdm, the read-back differs, the merge is cancelled, or the storage fails.
/// The guest data is unchanged in every case.
pub fn pull(
    chain: Chain,
    child: &Arc<dyn DomainFile>,
    reader: &Arc<dyn DomainFile>,
    backing: &str,
    context: MergeContext<'_>,
) -> Result<(), FlattenError> {
    let mut pull = Pull::open(chain, child, reader, backing, context)?;
    let clusters = pull.require_room()?;
    if clusters > 0 {
        pull.allocator.make_room(clusters).map_err(|error| pull.failed(error))?;
    }
    finish(pull, child, backing)
}

/// Does what [`pull`] does, and needs almost no free space: it frees each cluster of `merged`, the flattened layer's file,
/// that the child hides. That layer alone shows wrong data afterwards.
///
/// # Errors
/// Those of `pull`. The child's guest data is unchanged in every case.
pub fn pull_and_free(
    chain: Chain,
    (merged, child): (&dyn DomainFile, &Arc<dyn DomainFile>),
    reader: &Arc<dyn DomainFile>,
    backing: &str,
    context: MergeContext<'_>,
) -> Result<(), FlattenError> {
    let mut pull = Pull::open(chain, child, reader, backing, context)?;
    pull.freeing = Some(Freeing { merged, child: child.as_ref(), done: 0 });
    let freed_bytes = pull.free_hidden(0..pull.allocator.virtual_bytes())?;
    // A batch is freed only when its copy is durable. The other half is for the child's tables.
    pull.batch_bytes_max = pull.batch_bytes_max.min(context.free_bytes.saturating_add(freed_bytes) / 2).max(1);
    let clusters = pull.count_missing()?;
    if clusters > 0 {
        pull.allocator.make_room(clusters).map_err(|error| pull.failed(error))?;
    }
    finish(pull, child, backing)
}

/// Copies the clusters, and verifies that none is left.
fn finish(mut pull: Pull<'_, '_>, child: &Arc<dyn DomainFile>, backing: &str) -> Result<(), FlattenError> {
    pull.all()?;
    let Pull { chain, allocator, reader, context, .. } = pull;
    allocator.finish().map_err(|error| FlattenError::of_layer(child.entry(), error))?;
    // Check the tables again from the start. No cluster may be missing now.
    let mut again = Pull::open(chain, child, reader, backing, context)?;
    match again.next_missing(0)? {
        None => Ok(()),
        Some((at, _)) => Err(FlattenError::Order(format!("byte {at} is still missing after the merge"))),
    }
}

/// Does the checks of [`pull`], writes nothing, and returns the chain.
///
/// # Errors
/// Those for which `pull` would not start.
pub fn check_pull(
    chain: Chain,
    child: &Arc<dyn DomainFile>,
    backing: &str,
    context: MergeContext<'_>,
) -> Result<Chain, FlattenError> {
    let mut pull = Pull::open(chain, child, child, backing, context)?;
    pull.require_room()?;
    Ok(pull.chain)
}

impl<'m, 'f> Pull<'m, 'f> {
    fn open(
        chain: Chain,
        child: &'f Arc<dyn DomainFile>,
        reader: &'m Arc<dyn DomainFile>,
        backing: &str,
        context: MergeContext<'m>,
    ) -> Result<Self, FlattenError> {
        let allocator = ClusterAllocator::new(child.as_ref(), Backing::Named(backing), context.cancel)
            .map_err(|error| FlattenError::of_layer(child.entry(), error))?;
        if allocator.virtual_bytes() < chain.virtual_bytes() {
            let text = format!("the layer `{}` is smaller than its backing file", child.entry());
            return Err(FlattenError::Order(text));
        }
        let batch_bytes_max = BATCH_BYTES.min(BATCH_CLUSTERS * allocator.cluster_bytes());
        Ok(Self {
            chain,
            allocator,
            reader,
            context,
            writer: ClusterWriter::new(child),
            read_backs: Pipeline::new(reader.io_threads()),
            written: Vec::new(),
            batch_bytes: 0,
            batch_entries: 0,
            batch_bytes_max,
            freeing: None,
        })
    }

    /// Returns how many new clusters the merge needs at most, if they fit.
    fn require_room(&mut self) -> Result<u64, FlattenError> {
        let mut clusters = self.count_missing()?;
        if clusters > 0 && self.require_free(clusters).is_err() {
            // If the file system reports no holes, zeros count as data until they are read.
            clusters -= self.count_zero_data()?;
            self.require_free(clusters)?;
        }
        Ok(clusters)
    }

    fn failed(&self, error: Qcow2Error) -> FlattenError {
        match error {
            Qcow2Error::Storage(error) => FlattenError::target(error),
            error => FlattenError::of_layer(self.reader.entry(), error),
        }
    }

    /// Returns the next cluster that the child lacks, and its kind. `at` must be cluster-aligned.
    fn next_missing(&mut self, mut at: u64) -> Result<Option<(u64, ClusterKind)>, FlattenError> {
        let bytes = self.allocator.virtual_bytes();
        let cluster = self.allocator.cluster_bytes();
        while at < bytes {
            if self.context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let end = at + self.chain.unheld(at, bytes - at)?;
            let next = if end >= bytes { bytes } else { end - end % cluster };
            if next > at {
                at = next;
                continue;
            }
            let kind = self.missing_kind(at)?;
            if kind != ClusterKind::Unallocated {
                return Ok(Some((at, kind)));
            }
            at += cluster;
        }
        Ok(None)
    }

    /// What the child must get for the cluster at `at`.
    fn missing_kind(&mut self, at: u64) -> Result<ClusterKind, FlattenError> {
        if self.holds(at)? {
            return Ok(ClusterKind::Unallocated);
        }
        let end = (at + self.allocator.cluster_bytes()).min(self.allocator.virtual_bytes());
        self.chain.cluster(at..end)
    }

    /// The next run of missing clusters of one kind. It ends with a whole cluster, also at the end of the disk.
    fn next_run(&mut self, at: u64) -> Result<Option<(Range<u64>, ClusterKind)>, FlattenError> {
        let Some((start, kind)) = self.next_missing(at)? else { return Ok(None) };
        let cluster = self.allocator.cluster_bytes();
        let limit = (start + run_bytes_max(cluster)).min(self.allocator.virtual_bytes());
        let mut end = start + cluster;
        while end < limit && self.missing_kind(end)? == kind {
            end += cluster;
        }
        Ok(Some((start..end, kind)))
    }

    fn plan_run(&mut self, at: u64) -> Result<Option<PlannedRun>, FlattenError> {
        let Some((range, kind)) = self.next_run(at)? else { return Ok(None) };
        let read = if kind == ClusterKind::Data { Some(self.chain.plan_read(range.clone())?) } else { None };
        Ok(Some(PlannedRun { range, read }))
    }

    /// An upper bound for the new clusters: data and missing L2 tables. Reads no data.
    fn count_missing(&mut self) -> Result<u64, FlattenError> {
        let cluster = self.allocator.cluster_bytes();
        let mut clusters = 0;
        let mut counted = None;
        let mut at = 0;
        while let Some((guest, kind)) = self.next_missing(at)? {
            let table = self.allocator.table_of(guest);
            if counted != Some(table) && !self.allocator.has_table(table) {
                clusters += 1;
                counted = Some(table);
            }
            clusters += u64::from(kind == ClusterKind::Data);
            // Looking up the holes can take long, so this shows that the attempt is alive.
            if clusters % BATCH_CLUSTERS == 0 {
                (self.context.progress)(0, self.allocator.virtual_bytes());
            }
            at = guest + cluster;
        }
        Ok(clusters)
    }

    /// Reads the missing data clusters, and counts those that are all zeros, because they become zero entries.
    fn count_zero_data(&mut self) -> Result<u64, FlattenError> {
        let mut runs = RunReader::new(&self.chain, self.allocator.cluster_bytes());
        let mut clusters = 0;
        while let Some(run) = runs.next(|at| self.plan_run(at))? {
            if !run.bytes.is_empty() {
                clusters += run.clusters().filter(|(_, data)| data.is_none()).count() as u64;
                (self.context.progress)(0, self.allocator.virtual_bytes());
            }
        }
        Ok(clusters)
    }

    /// Refuses up front a merge that would run out of space. Space that an earlier run left after the last used cluster
    /// is reused first.
    fn require_free(&self, clusters: u64) -> Result<(), FlattenError> {
        let needed = self.allocator.bytes_for(clusters);
        let stat = self.reader.stat().map_err(CopyError::Target)?;
        let left_over = stat.allocated_bytes.saturating_sub(self.allocator.bytes_in_use());
        let free = self.context.free_bytes.saturating_add(left_over);
        if needed > free { Err(FlattenError::NoRoom { needed, free }) } else { Ok(()) }
    }

    fn all(&mut self) -> Result<(), FlattenError> {
        let bytes = self.allocator.virtual_bytes();
        let cluster = self.allocator.cluster_bytes();
        let mut runs = RunReader::new(&self.chain, cluster);
        while let Some(run) = runs.next(|at| self.plan_run(at))? {
            for (guest, data) in run.clusters() {
                self.batch_entries += 1;
                match data {
                    None => self.allocator.zero(guest).map_err(|error| self.failed(error))?,
                    Some(data) => {
                        let offset = self.allocator.put(guest).map_err(|error| self.failed(error))?;
                        self.writer.write(offset, &run.bytes, data.part)?;
                        self.written.push(Written { offset, hash: data.hash });
                        self.batch_bytes += cluster;
                    }
                }
                if self.batch_bytes >= self.batch_bytes_max || self.batch_entries >= BATCH_ENTRIES {
                    let done = bytes.min(guest + cluster);
                    self.enter_batch()?;
                    self.free_copied(done)?;
                    (self.context.progress)(done, bytes);
                }
            }
        }
        self.enter_batch()?;
        self.free_copied(bytes)?;
        (self.context.progress)(bytes, bytes);
        Ok(())
    }

    fn free_copied(&mut self, end: u64) -> Result<(), FlattenError> {
        let Some(freeing) = &mut self.freeing else { return Ok(()) };
        let start = std::mem::replace(&mut freeing.done, end);
        self.free_hidden(start..end).map(drop)
    }

    /// Frees the merged layer's data at the guest addresses that the child holds. Returns the freed bytes.
    fn free_hidden(&mut self, range: Range<u64>) -> Result<u64, FlattenError> {
        let Some(Freeing { merged, child, .. }) = self.freeing else { return Ok(0) };
        // After a power failure, the child must still hide every hole.
        child.sync().map_err(CopyError::Target)?;
        let cluster = self.allocator.cluster_bytes();
        let mut freed_bytes = 0;
        let mut at = range.start;
        while at < range.end {
            if self.context.cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let (stored, length) = self.chain.stored_run(at, range.end - at)?;
            let Some(offset) = stored else {
                at += length;
                continue;
            };
            let is_hidden = self.holds(at)?;
            let mut end = (at + 1).next_multiple_of(cluster);
            while end < at + length && self.holds(end)? == is_hidden {
                end += cluster;
            }
            let bytes = length.min(end - at);
            if is_hidden && merged.punch_hole(offset..offset + bytes).map_err(CopyError::Target)? {
                freed_bytes += bytes;
            }
            at += bytes;
            (self.context.progress)(range.start, self.allocator.virtual_bytes());
        }
        // A journaling file system reuses the blocks only after its next commit.
        merged.sync().map_err(CopyError::Target)?;
        Ok(freed_bytes)
    }

    fn holds(&mut self, guest: u64) -> Result<bool, FlattenError> {
        self.allocator.holds(guest).map_err(|error| self.failed(error))
    }

    /// Syncs the batch, verifies it by reading it back, and then links it into the tables.
    fn enter_batch(&mut self) -> Result<(), FlattenError> {
        self.writer.drain()?;
        self.allocator.settle().map_err(|error| self.failed(error))?;
        let cluster = self.allocator.cluster_bytes();
        let written = std::mem::take(&mut self.written);
        let adjacent = written.chunk_by(|one, next| one.offset + cluster == next.offset);
        for clusters in adjacent.flat_map(|clusters| clusters.chunks((run_bytes_max(cluster) / cluster) as usize)) {
            if self.read_backs.is_full() {
                self.read_backs.wait()?.transpose()?;
            }
            let reader = Arc::clone(self.reader);
            let clusters = clusters.to_vec();
            self.read_backs.push(move || read_back(reader.as_ref(), &clusters, cluster as usize));
        }
        while self.read_backs.wait()?.transpose()?.is_some() {}
        self.batch_bytes = 0;
        self.batch_entries = 0;
        self.allocator.enter().map_err(|error| self.failed(error))
    }
}

/// Verifies clusters that follow each other in the file.
fn read_back(file: &dyn DomainFile, clusters: &[Written], cluster_bytes: usize) -> Result<(), CopyError> {
    let bytes = filled_buffer(clusters.len() * cluster_bytes, |buffer| {
        let read = file.read_at(buffer, clusters[0].offset).map_err(CopyError::Target)?;
        // No written cluster is all zeros.
        buffer[read..].fill(0);
        Ok::<_, CopyError>(())
    })?;
    for (written, cluster) in clusters.iter().zip(bytes.chunks(cluster_bytes)) {
        let found = blake3::hash(cluster);
        if found != written.hash {
            return Err(CopyError::HashMismatch { expected: written.hash.into(), found: found.into() });
        }
    }
    Ok(())
}
