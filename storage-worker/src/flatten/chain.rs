//! Opens the layers of a chain, and maps guest addresses through them.

use super::ClusterKind;
use super::plan::TARGET_CLUSTER_BYTES;
use sdm_proto::order::VolumeFormat;
use std::sync::Arc;
use std::sync::Mutex;

use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::FileHash;
use sdm_host_io::volume::qcow2::Compression;

use super::Baseline;
use super::FlattenError;
use super::layer::Content;
use super::layer::Layer;
use super::layer::Mapping;
use super::layer::Part;
use super::layer::Qcow2Mapping;
use super::layer_bytes::LayerBytes;

/// The memory for the L2 tables of all layers together.
const TABLE_CACHE_BYTES: usize = 8 << 20;

/// A layer's format, as the catalog says; never probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerFormat<'n> {
    /// The guest's bytes. Only the lowest layer can be raw.
    Raw,
    /// qcow2, whose header must name its backing layer like this, or nothing when it is the lowest.
    Qcow2 { backing: Option<&'n str> },
}

/// Layers that are being opened, base first.
#[derive(Debug, Default)]
pub struct ChainBuilder {
    layers: Vec<Layer>,
    bytes: Vec<LayerBytes>,
}

impl ChainBuilder {
    /// Adds a layer that stays below the target. Its tables are checked only if they are needed.
    pub fn lower_layer(
        &mut self,
        file: Arc<dyn DomainFile>,
        format: LayerFormat<'_>,
        cancel: &CancelFlag,
    ) -> Result<(), FlattenError> {
        self.add(file, format, Part::Lower, cancel)
    }

    /// Adds a layer that is read, and whose file is kept.
    pub fn read_only_layer(
        &mut self,
        file: Arc<dyn DomainFile>,
        format: LayerFormat<'_>,
        cancel: &CancelFlag,
    ) -> Result<(), FlattenError> {
        self.add(file, format, Part::Read, cancel)
    }

    /// Adds a layer to flatten. Refuses an invalid image, and one with internal snapshots, which the result would
    /// lose.
    pub fn flattened(
        &mut self,
        file: Arc<dyn DomainFile>,
        format: LayerFormat<'_>,
        cancel: &CancelFlag,
    ) -> Result<(), FlattenError> {
        self.add(file, format, Part::Flattened, cancel)
    }

    fn add(
        &mut self,
        file: Arc<dyn DomainFile>,
        format: LayerFormat<'_>,
        part: Part,
        cancel: &CancelFlag,
    ) -> Result<(), FlattenError> {
        // The hole map and the tables are only accurate for synced data.
        file.sync().map_err(CopyError::Source)?;
        let file_bytes = file.stat().map_err(CopyError::Source)?.bytes;
        let mut compression = Compression::Zlib;
        let mut cluster_bytes = 0;
        let (virtual_bytes, mapping) = match format {
            LayerFormat::Raw if !self.layers.is_empty() => {
                return Err(FlattenError::Order(format!("raw volume `{}` cannot have a backing file", file.entry())));
            }
            LayerFormat::Raw => (file_bytes, Mapping::Raw { known_from: 0, run: Some(0..0) }),
            LayerFormat::Qcow2 { backing } => {
                let mapping = Qcow2Mapping::open(file.as_ref(), backing, part, cancel)?;
                let header = mapping.map.header();
                compression = header.compression;
                cluster_bytes = usize::try_from(header.cluster_bytes()).unwrap_or(0);
                (header.virtual_bytes, Mapping::Qcow2(Box::new(mapping)))
            }
        };
        self.bytes.push(LayerBytes {
            file,
            file_bytes,
            digest: None,
            compression,
            cluster_bytes,
            holes: Mutex::new(None),
        });
        self.layers.push(Layer { virtual_bytes, mapped_bytes: virtual_bytes, mapping });
        Ok(())
    }

    /// Lets the lower layers show beyond the end of the layer that was added last. They have grown since it was their child.
    pub fn extend_to_parent(&mut self) {
        if let [.., parent, layer] = &mut self.layers[..] {
            layer.virtual_bytes = layer.virtual_bytes.max(parent.virtual_bytes);
        }
    }

    /// Has the flatten verify the file of the layer that was added last.
    pub fn expect_digest(&mut self, digest: Option<FileHash>) {
        if let Some(layer) = self.bytes.last_mut() {
            layer.digest = digest;
        }
    }

    pub fn len(&self) -> usize {
        self.layers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// The chain; its first `lower_layers` layers stay.
    #[must_use]
    pub fn finish(mut self, lower_layers: usize) -> Chain {
        let cache_bytes = TABLE_CACHE_BYTES / self.layers.len().max(1);
        for layer in &mut self.layers {
            if let Mapping::Qcow2(mapping) = &mut layer.mapping {
                mapping.map.limit_cache(cache_bytes);
            }
        }
        Chain {
            layers: self.layers,
            bytes: Arc::new(self.bytes),
            backing_layers: lower_layers,
            blake3: true,
            may_share_blocks: true,
            baseline: None,
        }
    }
}

/// Layers, base first, of which the upper ones are flattened.
#[derive(Debug)]
pub struct Chain {
    layers: Vec<Layer>,
    bytes: Arc<Vec<LayerBytes>>,
    /// How many of them stay below the target.
    backing_layers: usize,
    /// Whether the BLAKE3 of the result is computed, in addition to its digest.
    pub blake3: bool,
    /// A preallocated target must not share blocks, because a write to a shared block needs new space.
    pub may_share_blocks: bool,
    /// If set, a qcow2 target gets only the clusters that differ from it.
    pub baseline: Option<Box<Baseline>>,
}

impl Chain {
    pub(super) fn bytes(&self) -> Arc<Vec<LayerBytes>> {
        self.bytes.clone()
    }

    /// The most threads that read and decompress pieces of this size. The limits keep a job within 128 MiB: a thread takes
    /// about 2 MiB, and three times that with large clusters.
    pub(crate) fn read_threads(&self, piece_bytes: usize) -> usize {
        if self.bytes.iter().any(|layer| layer.file.io_threads() == 1) {
            return 1;
        }
        let has_large_clusters = self.bytes.iter().any(|layer| layer.cluster_bytes > UNIT_BYTES / 4);
        if has_large_clusters || piece_bytes > UNIT_BYTES { 8 } else { 24 }
    }

    /// Has a raw layer count as data throughout, so that no read waits for a lookup of its holes.
    pub(super) fn ignore_raw_holes(&mut self) {
        for layer in &mut self.layers {
            if let Mapping::Raw { .. } = layer.mapping {
                layer.mapping = Mapping::Raw { known_from: 0, run: Some(0..layer.mapped_bytes) };
            }
        }
    }

    /// Whether any layer stays below the target.
    pub(super) fn has_backing(&self) -> bool {
        self.backing_layers > 0
    }

    /// The virtual size of the top layer.
    #[must_use]
    pub fn virtual_bytes(&self) -> u64 {
        self.layers.last().map_or(0, |layer| layer.virtual_bytes)
    }

    /// The contents of the flattened layers at `offset`, and the length of that run.
    pub(super) fn content_at(&mut self, offset: u64, limit: u64) -> Result<(Content, u64), FlattenError> {
        self.look(self.backing_layers, offset, limit)
    }

    /// The space that the data of the flattened layers takes in a new file, without tables. `None` if the map does not
    /// tell, because the storage hides the holes of a raw file.
    pub fn target_bytes(&mut self, format: VolumeFormat, cancel: &CancelFlag) -> Result<Option<u64>, FlattenError> {
        let unit = if format == VolumeFormat::Qcow2 { TARGET_CLUSTER_BYTES as u64 } else { 1 };
        let end = self.virtual_bytes();
        let (mut data_bytes, mut target_bytes) = (0, 0);
        let (mut at, mut counted_until) = (0, 0);
        while at < end {
            if cancel.is_set() {
                return Err(CopyError::Cancelled.into());
            }
            let (kind, run) = self.first_run(at..end)?;
            at = run.end;
            if kind == ClusterKind::Data {
                let first = (run.start / unit * unit).max(counted_until);
                counted_until = run.end.next_multiple_of(unit);
                data_bytes += run.end - run.start;
                target_bytes += counted_until.saturating_sub(first);
            }
        }
        let mut allocated_bytes = 0;
        for layer in &self.bytes[self.backing_layers..] {
            allocated_bytes += layer.file.stat().map_err(CopyError::Source)?.allocated_bytes;
        }
        Ok((data_bytes <= allocated_bytes || self.has_compressed()).then_some(target_bytes))
    }

    fn has_compressed(&self) -> bool {
        self.layers[self.backing_layers..].iter().any(|layer| match &layer.mapping {
            Mapping::Qcow2(mapping) => mapping.tables.is_some_and(|tables| tables.has_compressed),
            Mapping::Raw { .. } => false,
        })
    }

    /// The contents of the entire chain at `offset`, and the length of that run.
    pub(super) fn view_at(&mut self, offset: u64, limit: u64) -> Result<(Content, u64), FlattenError> {
        self.look(0, offset, limit)
    }

    pub(super) fn look(&mut self, lowest: usize, offset: u64, mut limit: u64) -> Result<(Content, u64), FlattenError> {
        let lower_bytes = self.layers.get(..lowest).unwrap_or_default().iter().map(|layer| layer.virtual_bytes).max();
        for (number, layer) in self.layers.iter_mut().enumerate().skip(lowest).rev() {
            if offset >= layer.virtual_bytes {
                // Past the end of a layer, the layers above read zeros, whatever the deeper layers hold.
                return Ok(match lower_bytes {
                    Some(bytes) if offset < bytes => (Content::Zero, limit.min(bytes - offset)),
                    _ => (Content::Unallocated, limit),
                });
            }
            let (content, length) =
                layer.run_at(&self.bytes[number], number, offset, limit.min(layer.virtual_bytes - offset))?;
            if content != Content::Unallocated {
                return Ok((content, length));
            }
            limit = length;
        }
        Ok((Content::Unallocated, limit))
    }
}
