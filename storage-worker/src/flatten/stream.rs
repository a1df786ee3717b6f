//! Writes a new file sequentially in units of 1 MiB, which several threads hash and write. The first unit is held back,
//! because its header is known last.

use sdm_proto::digest::DigestTree;
use sdm_proto::digest::NodeHash;
use sdm_proto::digest::hash_block;
use sdm_proto::runtime::Buffer;
use sdm_proto::runtime::IS_DEBUG_BUILD;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::TreeHash;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::copy::UnitHash;
use sdm_host_io::copy::hash_unit;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Prefix;

use super::Chain;
use super::FlattenError;
use super::Flattened;
use super::layer_bytes::LayerBytes;
use super::plan::TARGET_CLUSTER_BYTES;
use super::units::Origin;

/// A placeholder for the unknown file size, used to hash units that are not the last.
const ENDLESS: u64 = u64::MAX / 2;

/// Whether reflinks work between these files: assumed until one fails. Clones share the flag.
#[derive(Debug, Clone)]
pub(super) struct Sharing(Arc<AtomicBool>);

impl Sharing {
    pub fn new(is_allowed: bool) -> Self {
        Self(Arc::new(AtomicBool::new(!is_allowed)))
    }

    fn is_refused(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    fn refuse(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes part of the unit at `base` of the target. Ranges that are stored verbatim in a layer are reflinked if
/// possible.
pub(super) fn write_run(
    target: &dyn DomainFile,
    layers: &[LayerBytes],
    unit: &[u8],
    run: Range<usize>,
    base: u64,
    origins: &[Origin],
    sharing: &Sharing,
) -> Result<(), StorageError> {
    let mut at = run.start;
    for origin in origins {
        if sharing.is_refused() {
            break;
        }
        let Some(shared) = shareable(origin, at..run.end, base) else { continue };
        let offset = origin.offset + (shared.start - origin.range.start) as u64;
        let Some(layer) = layers.get(origin.layer) else { continue };
        if !target.clone_from(&*layer.file, offset, shared.len() as u64, base + shared.start as u64)? {
            sharing.refuse();
            break;
        }
        write_plain(target, unit, at..shared.start, base)?;
        at = shared.end;
    }
    write_plain(target, unit, at..run.end, base)
}

/// The whole blocks of an origin within a run.
fn shareable(origin: &Origin, run: Range<usize>, base: u64) -> Option<Range<usize>> {
    let block = DIRECT_ALIGNMENT;
    let start = origin.range.start.max(run.start).next_multiple_of(block);
    let end = origin.range.end.min(run.end);
    let end = end - end % block;
    let offset = origin.offset.checked_add(start.checked_sub(origin.range.start)? as u64)?;
    let is_aligned = offset.is_multiple_of(block as u64) && base.is_multiple_of(block as u64);
    // Smaller ranges cost more calls than they save writes.
    (is_aligned && end >= start + TARGET_CLUSTER_BYTES).then_some(start..end)
}

fn write_plain(target: &dyn DomainFile, unit: &[u8], run: Range<usize>, base: u64) -> Result<(), StorageError> {
    if run.is_empty() {
        return Ok(());
    }
    target.write_at(unit.get(run.clone()).unwrap_or_default(), base + run.start as u64)
}

struct UnitBuffer {
    buffer: Buffer,
    filled: usize,
    origins: Vec<Origin>,
}

/// A new file, written from its beginning on.
pub(super) struct Stream {
    target: Arc<dyn DomainFile>,
    layers: Arc<Vec<LayerBytes>>,
    sharing: Sharing,
    pipeline: Pipeline<'static, Result<(u64, Option<UnitHash>), StorageError>>,
    digest: DigestTree,
    /// Set if BLAKE3 is computed.
    tree: Option<TreeHash>,
    /// All earlier units have been submitted, except the first.
    index: u64,
    filling: UnitBuffer,
    first: Option<UnitBuffer>,
}

impl Stream {
    pub fn new(target: Arc<dyn DomainFile>, chain: &Chain) -> Self {
        let filling = UnitBuffer { buffer: Buffer::take(), filled: 0, origins: Vec::new() };
        Self {
            pipeline: Pipeline::new(target.io_threads()),
            target,
            layers: chain.bytes(),
            sharing: Sharing::new(chain.may_share_blocks),
            digest: DigestTree::default(),
            tree: chain.blake3.then(|| TreeHash::new(ENDLESS)),
            index: 0,
            filling,
            first: None,
        }
    }

    /// Continues a file whose first `bytes` bytes were flushed.
    pub fn resume(&mut self, bytes: u64, done: &Prefix) -> Result<(), CopyError> {
        // The unit that is being filled is never empty, because it may be the last one.
        self.index = (bytes - 1) / UNIT_BYTES as u64;
        if bytes != done.data_bytes || (self.tree.is_some() && self.index > 1 && done.subtrees.is_empty()) {
            return Err(CopyError::OtherCheckpoint);
        }
        self.digest = done.digest.clone();
        self.tree = self.tree.take().map(|_| TreeHash::resume(ENDLESS, &done.subtrees));
        self.filling = self.read_back(self.index, bytes)?;
        self.first = (self.index > 0).then(|| self.read_back(0, bytes)).transpose()?;
        Ok(())
    }

    /// Reads the part of a unit that is before `end`. The header's cluster counts as zeros.
    fn read_back(&self, index: u64, end: u64) -> Result<UnitBuffer, CopyError> {
        let mut buffer = Buffer::take();
        let start = index * UNIT_BYTES as u64;
        let filled = usize::try_from(end - start).unwrap_or(UNIT_BYTES).min(UNIT_BYTES);
        let unit = buffer.bytes_mut().get_mut(..filled).unwrap_or_default();
        if self.target.read_at(unit, start).map_err(CopyError::Target)? < filled {
            return Err(CopyError::OtherCheckpoint);
        }
        if index == 0
            && let Some(header) = unit.get_mut(..TARGET_CLUSTER_BYTES)
        {
            header.fill(0);
        }
        Ok(UnitBuffer { buffer, filled, origins: Vec::new() })
    }

    /// Writes everything that was appended, except for the header. The units that are held back are written again later.
    pub async fn flush(&mut self) -> Result<Prefix, FlattenError> {
        while self.take_result().await? {}
        for (index, unit) in self.first.iter().map(|first| (0, first)).chain([(self.index, &self.filling)]) {
            let run = if index == 0 { TARGET_CLUSTER_BYTES } else { 0 }..unit.filled;
            write_plain(self.target.as_ref(), unit.buffer.bytes(), run, index * UNIT_BYTES as u64)
                .map_err(FlattenError::target)?;
        }
        let subtrees = self.tree.as_ref().map(TreeHash::subtrees).unwrap_or_default();
        Ok(Prefix { data_bytes: self.position(), digest: self.digest.clone(), subtrees, ..Prefix::default() })
    }

    pub fn position(&self) -> u64 {
        self.index * UNIT_BYTES as u64 + self.filling.filled as u64
    }

    /// Appends one cluster, padded with zeros, and returns its offset.
    pub async fn append(&mut self, bytes: &[u8]) -> Result<u64, FlattenError> {
        self.append_hashed(bytes, hash_block(bytes), None).await
    }

    /// Like `append`, with the cluster's hash. `from` is the layer and offset that store these bytes verbatim.
    pub async fn append_hashed(
        &mut self,
        bytes: &[u8],
        hash: Option<NodeHash>,
        from: Option<(usize, u64)>,
    ) -> Result<u64, FlattenError> {
        if self.filling.filled >= UNIT_BYTES {
            self.submit_unit().await?;
        }
        let offset = self.position();
        self.digest.add(offset / TARGET_CLUSTER_BYTES as u64, hash);
        let start = self.filling.filled;
        let place = self.filling.buffer.bytes_mut().get_mut(start..start + TARGET_CLUSTER_BYTES).unwrap_or_default();
        let (head, tail) = place.split_at_mut(bytes.len().min(place.len()));
        head.copy_from_slice(bytes.get(..head.len()).unwrap_or_default());
        tail.fill(0);
        if let Some((layer, offset)) = from
            && bytes.len() == TARGET_CLUSTER_BYTES
        {
            let origins = &mut self.filling.origins;
            match origins.last_mut() {
                Some(last)
                    if last.range.end == start
                        && last.layer == layer
                        && last.offset + last.range.len() as u64 == offset =>
                {
                    last.range.end += TARGET_CLUSTER_BYTES;
                }
                _ => origins.push(Origin { range: start..start + TARGET_CLUSTER_BYTES, layer, offset }),
            }
        }
        self.filling.filled += TARGET_CLUSTER_BYTES;
        Ok(offset)
    }

    /// Appends numbers, big-endian, as whole clusters.
    pub async fn append_table(&mut self, table: &[u64]) -> Result<u64, FlattenError> {
        let mut first = None;
        for part in table.chunks(TARGET_CLUSTER_BYTES / 8) {
            let bytes: Vec<u8> = part.iter().flat_map(|number| number.to_be_bytes()).collect();
            let offset = self.append(&bytes).await?;
            first.get_or_insert(offset);
        }
        Ok(first.unwrap_or_else(|| self.position()))
    }

    async fn submit_unit(&mut self) -> Result<(), FlattenError> {
        let next = UnitBuffer { buffer: Buffer::take(), filled: 0, origins: Vec::new() };
        let filling = std::mem::replace(&mut self.filling, next);
        let index = self.index;
        self.index += 1;
        if index == 0 {
            self.first = Some(filling);
            return Ok(());
        }
        while self.pipeline.is_full() {
            self.take_result().await?;
        }
        self.push(index, filling, ENDLESS);
        Ok(())
    }

    fn push(&mut self, index: u64, filling: UnitBuffer, file_bytes: u64) {
        let target = self.target.clone();
        let layers = self.layers.clone();
        let sharing = self.sharing.clone();
        let blake3 = self.tree.is_some();
        self.pipeline.push(move || {
            let UnitBuffer { buffer, filled, origins } = filling;
            let unit = buffer.bytes().get(..filled).unwrap_or_default();
            let base = index * UNIT_BYTES as u64;
            write_run(target.as_ref(), &layers, unit, 0..filled, base, &origins, &sharing)?;
            Ok((index, blake3.then(|| hash_unit(unit, index, file_bytes))))
        });
    }

    /// Returns `false` if no result is pending.
    async fn take_result(&mut self) -> Result<bool, FlattenError> {
        let Some(result) = self.pipeline.next().await? else { return Ok(false) };
        let (index, hash) = result.map_err(FlattenError::target)?;
        if let Some((tree, hash)) = self.tree.as_mut().zip(hash) {
            tree.add(index, hash);
        }
        Ok(true)
    }

    /// Writes the rest, and, when all else is durable, the header at the file's beginning.
    pub async fn finish(mut self, header: &[u8]) -> Result<Flattened, FlattenError> {
        let file_bytes = self.position();
        let empty = UnitBuffer { buffer: Buffer::take(), filled: 0, origins: Vec::new() };
        let last = std::mem::replace(&mut self.filling, empty);
        let (index, mut first) = match self.first.take() {
            Some(first) => {
                // The hash of a file's last unit depends on the file's size.
                self.push(self.index, last, file_bytes);
                (self.index, first)
            }
            None => (0, last),
        };
        while self.take_result().await? {}
        let head = first.buffer.bytes_mut().get_mut(..header.len()).unwrap_or_default();
        head.copy_from_slice(header.get(..head.len()).unwrap_or_default());
        let Self { target, mut digest, tree, layers, sharing, pipeline, .. } = self;
        drop(pipeline);
        let failed = FlattenError::target;
        let unit = first.buffer.bytes().get(..first.filled).unwrap_or_default();
        write_run(target.as_ref(), &layers, unit, TARGET_CLUSTER_BYTES..first.filled, 0, &first.origins, &sharing)
            .map_err(failed)?;
        target.sync().map_err(failed)?;
        target.write_at(unit.get(..TARGET_CLUSTER_BYTES).unwrap_or_default(), 0).map_err(failed)?;
        target.sync().map_err(failed)?;
        assert!(!IS_DEBUG_BUILD || index == 0 || file_bytes > UNIT_BYTES as u64);
        digest.add(0, hash_block(header));
        let blake3 = tree.map(|mut tree| {
            // The root merge involves the first unit, and is known only now that the size is final.
            tree.set_bytes(file_bytes);
            tree.add(0, hash_unit(unit, 0, file_bytes));
            tree.finish().ok_or(CopyError::ThreadLost)
        });
        let checksums = Checksums { blake3: blake3.transpose()?, digest: Some(digest.finish(file_bytes).into()) };
        Ok(Flattened { file_bytes, checksums })
    }
}
