//! Opens and checks the layers of a chain, and maps guest addresses through them.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sdm_proto::digest::BLOCK_BYTES;
use sdm_proto::runtime::BUFFER_BYTES;
use sdm_proto::runtime::Buffer;

use crate::copy::CopyError;
use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::order::FileHash;
use crate::volume::qcow2;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::Compression;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Map;
use crate::volume::qcow2::Mapped;

use super::Baseline;
use super::FlattenError;

/// A layer's format, as the catalog says; never probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerFormat<'n> {
    /// The guest's bytes. Only the lowest layer can be raw.
    Raw,
    /// qcow2, whose header must name its backing layer like this, or nothing when it is the lowest.
    Qcow2 { backing: Option<&'n str> },
}

/// The contents of a range of guest addresses, and the layer that holds them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// None of the queried layers holds the range.
    Unallocated,
    /// The range reads as zeros.
    Zero,
    /// Bytes of a layer's file.
    Data { layer: usize, offset: u64 },
    /// A part of a compressed cluster of a layer.
    Compressed { layer: usize, host: u64, stored: u64, within: u64 },
}

/// Reads a layer's bytes from any thread.
#[derive(Debug)]
pub(super) struct LayerBytes {
    pub file: Arc<dyn DomainFile>,
    pub file_bytes: u64,
    /// The digest that the flatten verifies.
    pub digest: Option<FileHash>,
    compression: Compression,
    pub cluster_bytes: usize,
}

/// Where a layer's bytes are.
#[derive(Debug)]
enum Mapping {
    /// The current or next run of data, and the offset from which that is known. The run is empty at 0 before the first
    /// lookup, and `None` after the last run.
    Raw {
        known_from: u64,
        run: Option<Range<u64>>,
    },
    Qcow2(Box<Map>),
}

#[derive(Debug)]
struct Layer {
    file: Arc<dyn DomainFile>,
    file_bytes: u64,
    virtual_bytes: u64,
    /// The layer holds nothing from here on.
    mapped_bytes: u64,
    mapping: Mapping,
}

/// Layers that are being opened, base first.
#[derive(Debug, Default)]
pub struct ChainBuilder {
    layers: Vec<Layer>,
    bytes: Vec<LayerBytes>,
}

/// Whether a layer is to be flattened, or is below those that are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Backing,
    Flattened,
}

impl ChainBuilder {
    /// Adds a layer whose file is kept: it stays below the target, or another disk goes on using it.
    pub fn read_only_layer(
        &mut self,
        file: Arc<dyn DomainFile>,
        format: LayerFormat<'_>,
        cancel: &CancelFlag,
    ) -> Result<(), FlattenError> {
        self.add(file, format, Part::Backing, cancel)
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
                let header = checked_header(file.as_ref(), backing, part, cancel)?;
                compression = header.compression;
                cluster_bytes = usize::try_from(header.cluster_bytes()).unwrap_or(0);
                (header.virtual_bytes, Mapping::Qcow2(Box::new(Map::new(header))))
            }
        };
        self.bytes.push(LayerBytes { file: file.clone(), file_bytes, digest: None, compression, cluster_bytes });
        self.layers.push(Layer { file, file_bytes, virtual_bytes, mapped_bytes: virtual_bytes, mapping });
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
    pub fn finish(self, lower_layers: usize) -> Chain {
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

/// Checks the header and all tables of a layer. The layer may be dirty, since it is only read.
fn checked_header(
    file: &dyn DomainFile,
    backing: Option<&str>,
    part: Part,
    cancel: &CancelFlag,
) -> Result<qcow2::Header, FlattenError> {
    let backing = Backing::of(backing);
    let layer = |error| FlattenError::of_layer(file.entry(), error);
    let image = FileImage::new(file).map_err(CopyError::Source)?;
    let (header, facts) = qcow2::check_layer_for_reading(&image, backing, cancel).map_err(layer)?;
    if part == Part::Flattened && facts.snapshots > 0 {
        return Err(layer(qcow2::Qcow2Error::WouldBeLost {
            what: qcow2::counted(facts.snapshots, "internal snapshot"),
            hint: "remove them with `qemu-img snapshot -d NAME FILE`, or copy the image without changing its format",
        }));
    }
    Ok(header)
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
            let (content, length) = layer.run_at(number, offset, limit.min(layer.virtual_bytes - offset))?;
            if content != Content::Unallocated {
                return Ok((content, length));
            }
            limit = length;
        }
        Ok((Content::Unallocated, limit))
    }
}

impl Layer {
    fn run_at(&mut self, number: usize, offset: u64, limit: u64) -> Result<(Content, u64), FlattenError> {
        if offset >= self.mapped_bytes {
            return Ok((Content::Unallocated, limit));
        }
        let limit = limit.min(self.mapped_bytes - offset);
        match &mut self.mapping {
            Mapping::Raw { known_from, run } => {
                let is_known = offset >= *known_from && run.as_ref().is_none_or(|run| offset < run.end);
                if !is_known {
                    *run = self.file.next_data(offset).map_err(CopyError::Source)?;
                    *known_from = offset;
                }
                Ok(match run {
                    Some(run) if run.contains(&offset) => {
                        (Content::Data { layer: number, offset }, limit.min(run.end - offset))
                    }
                    Some(run) => (Content::Unallocated, limit.min(run.start.saturating_sub(offset).max(1))),
                    None => (Content::Unallocated, limit),
                })
            }
            Mapping::Qcow2(map) => {
                let image = FileImage::of_size(self.file.as_ref(), self.file_bytes);
                let (mapped, length) = map
                    .run_at(&image, offset, limit)
                    .map_err(|error| FlattenError::of_layer(self.file.entry(), error))?;
                let content = match mapped {
                    Mapped::Unallocated => Content::Unallocated,
                    Mapped::Zero => Content::Zero,
                    Mapped::Data { offset } => Content::Data { layer: number, offset },
                    Mapped::Compressed { host, stored, within } => {
                        Content::Compressed { layer: number, host, stored, within }
                    }
                };
                Ok((content, length))
            }
        }
    }
}

impl LayerBytes {
    /// Fills `buffer` from an offset of the file.
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), FlattenError> {
        let wanted = buffer.len();
        let read = self.file.read_at(buffer, offset).map_err(CopyError::Source)?;
        if read < wanted {
            let at = offset.saturating_add(read as u64);
            return Err(CopyError::SourceCut { entry: self.file.entry().to_owned(), at }.into());
        }
        Ok(())
    }

    /// Reads compressed clusters with one aligned call, which bypasses the page cache.
    pub fn read_compressed(&self, range: Range<u64>) -> Result<CompressedRun, FlattenError> {
        // Whole blocks can be verified without another read.
        let alignment =
            if range.end - range.start >= BLOCK_BYTES as u64 { BLOCK_BYTES } else { DIRECT_ALIGNMENT } as u64;
        let start = range.start - range.start % alignment;
        let end = range.end.next_multiple_of(alignment).min(self.file_bytes);
        let length = usize::try_from(end.saturating_sub(start)).unwrap_or(0);
        // Memory from the allocator would stay with each thread. Only clusters of 1 MiB or more need it.
        let bytes = if length <= BUFFER_BYTES {
            let mut buffer = Buffer::take();
            self.read(buffer.bytes_mut().get_mut(..length).unwrap_or_default(), start)?;
            Bytes::from_owner(buffer).slice(..length)
        } else {
            let mut memory = vec![0; length + DIRECT_ALIGNMENT];
            let skew = memory.as_ptr().align_offset(DIRECT_ALIGNMENT).min(DIRECT_ALIGNMENT);
            self.read(memory.get_mut(skew..skew + length).unwrap_or_default(), start)?;
            Bytes::from(memory).slice(skew..skew + length)
        };
        Ok(CompressedRun { start, bytes })
    }

    /// Fills `buffer` from the compressed cluster at `host`, starting `within` bytes into the cluster.
    pub fn decompress(
        &self,
        buffer: &mut [u8],
        run: &CompressedRun,
        host: Range<u64>,
        within: u64,
    ) -> Result<(), FlattenError> {
        let place = |offset: u64| usize::try_from(offset.saturating_sub(run.start)).unwrap_or(usize::MAX);
        let stored = run.bytes.get(place(host.start)..place(host.end).min(run.bytes.len())).unwrap_or_default();
        let is_valid = if buffer.len() == self.cluster_bytes {
            qcow2::decompress(self.compression, stored, buffer)
        } else {
            let mut cluster = vec![0; self.cluster_bytes];
            let is_valid = qcow2::decompress(self.compression, stored, &mut cluster);
            let part =
                cluster.get(usize::try_from(within).unwrap_or(usize::MAX)..).and_then(|rest| rest.get(..buffer.len()));
            part.map(|part| buffer.copy_from_slice(part)).is_some() && is_valid
        };
        let invalid =
            || FlattenError::of_layer(self.file.entry(), qcow2::Qcow2Error::Compressed { offset: host.start });
        is_valid.then_some(()).ok_or_else(invalid)
    }
}

/// Bytes of a layer's file that hold compressed clusters.
#[derive(Debug, Default)]
pub(super) struct CompressedRun {
    /// The offset in the file of the first byte.
    start: u64,
    bytes: Bytes,
}

impl CompressedRun {
    /// The whole blocks of the digest that the run holds, with their offsets.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let first = self.start.next_multiple_of(BLOCK_BYTES as u64);
        let bytes = self.bytes.get((first - self.start) as usize..).unwrap_or_default();
        (first..).step_by(BLOCK_BYTES).zip(bytes.chunks_exact(BLOCK_BYTES))
    }
}
