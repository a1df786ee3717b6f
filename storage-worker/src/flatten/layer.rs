//! Checks one layer of a chain, and maps guest addresses to its file.

use std::ops::Range;
use std::sync::PoisonError;

use sdm_proto::digest::BLOCK_BYTES;

use sdm_host_io::copy::CopyError;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Map;
use sdm_host_io::volume::qcow2::Mapped;

use super::FlattenError;
use super::hole_map::HoleMap;
use super::layer_bytes::LayerBytes;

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

/// What a chain does with a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// It stays below the result, so its tables may never be needed.
    Lower,
    /// It is read, and its file is kept.
    Read,
    /// The result replaces it.
    Flattened,
}

/// Where a layer's bytes are.
#[derive(Debug)]
pub(super) enum Mapping {
    /// The current or next run of data, and the offset from which that is known. The run is empty at 0 before the first
    /// lookup, and `None` after the last run.
    Raw {
        known_from: u64,
        run: Option<Range<u64>>,
    },
    Qcow2(Box<Qcow2Mapping>),
}

#[derive(Debug)]
pub(super) struct Qcow2Mapping {
    pub map: Map,
    /// `None` until the tables are checked.
    pub tables: Option<TableFacts>,
    /// The guest addresses of the last run in the tables, and the mapping of its start.
    last_run: (Range<u64>, Mapped),
    cancel: CancelFlag,
}

#[derive(Debug)]
pub(super) struct Layer {
    pub virtual_bytes: u64,
    /// The layer holds nothing from here on.
    pub mapped_bytes: u64,
    pub mapping: Mapping,
}

impl Layer {
    /// The contents at `offset` and the length of that run. `bytes` belong to this layer, whose position is `number`.
    pub fn run_at(
        &mut self,
        bytes: &LayerBytes,
        number: usize,
        offset: u64,
        limit: u64,
    ) -> Result<(Content, u64), FlattenError> {
        if offset >= self.mapped_bytes {
            return Ok((Content::Unallocated, limit));
        }
        let limit = limit.min(self.mapped_bytes - offset);
        match &mut self.mapping {
            Mapping::Raw { known_from, run } => {
                let is_known = offset >= *known_from && run.as_ref().is_none_or(|run| offset < run.end);
                if !is_known {
                    *run = bytes.file.next_data(offset).map_err(CopyError::Source)?;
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
            Mapping::Qcow2(mapping) => {
                let (mapped, length) = mapping.run_at(bytes, offset, limit)?;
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

impl Qcow2Mapping {
    /// Checks the header, and all tables unless this is a lower layer. The layer may be dirty, since it is only read.
    pub fn open(
        file: &dyn DomainFile,
        backing: Option<&str>,
        part: Part,
        cancel: &CancelFlag,
    ) -> Result<Self, FlattenError> {
        let backing = Backing::of(backing);
        let failed = |error| FlattenError::of_layer(file.entry(), error);
        let (header, tables) = match part {
            Part::Lower => {
                let image = FileImage::new(file).map_err(CopyError::Source)?;
                (qcow2::Header::read_layer(&image, backing).map_err(failed)?, None)
            }
            Part::Read | Part::Flattened => {
                let (header, tables) = check(file, backing, cancel)?;
                (header, Some(tables))
            }
        };
        if part == Part::Flattened && header.snapshots > 0 {
            return Err(failed(qcow2::Qcow2Error::WouldBeLost {
                what: qcow2::counted(header.snapshots, "internal snapshot"),
                hint: "remove them with `qemu-img snapshot -d NAME FILE`, or copy the image without changing its format",
            }));
        }
        Ok(Self { map: Map::new(header), tables, last_run: (0..0, Mapped::Unallocated), cancel: cancel.clone() })
    }

    /// Data that is a hole of the file counts as zeros.
    fn run_at(&mut self, bytes: &LayerBytes, offset: u64, limit: u64) -> Result<(Mapped, u64), FlattenError> {
        let (mapped, length) = self.table_run_at(bytes, offset, limit)?;
        let (Mapped::Data { offset: stored }, Some(true)) = (mapped, self.tables.map(|tables| tables.maps_holes))
        else {
            return Ok((mapped, length));
        };
        let mut holes = bytes.holes.lock().unwrap_or_else(PoisonError::into_inner);
        // A cluster is a hole only as a whole.
        let block_bytes = self.map.header().cluster_bytes().max(BLOCK_BYTES as u64);
        let holes = holes.get_or_insert_with(|| HoleMap::new(bytes.file_bytes, block_bytes));
        let (is_hole, length) = holes.run_at(bytes.file.as_ref(), stored, length)?;
        Ok((if is_hole { Mapped::Zero } else { mapped }, length))
    }

    fn table_run_at(&mut self, bytes: &LayerBytes, offset: u64, limit: u64) -> Result<(Mapped, u64), FlattenError> {
        let (known, mapped) = &self.last_run;
        if known.contains(&offset) && (offset + limit <= known.end || *mapped != Mapped::Unallocated) {
            return Ok((mapped.advanced(offset - known.start), limit.min(known.end - offset)));
        }
        let image = FileImage::of_size(bytes.file.as_ref(), bytes.file_bytes);
        let failed = |error| FlattenError::of_layer(bytes.file.entry(), error);
        if self.tables.is_none() {
            let backing = Backing::of(self.map.header().backing.as_deref());
            self.tables = Some(check(bytes.file.as_ref(), backing, &self.cancel)?.1);
        }
        let (mapped, length) = self.map.run_at(&image, offset, limit).map_err(failed)?;
        self.last_run = (offset..offset + length, mapped);
        Ok((mapped, length))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TableFacts {
    /// Whether at least an eighth of the mapped data has no blocks in the file.
    maps_holes: bool,
    /// Whether the layer maps more data than its file has bytes.
    pub has_compressed: bool,
}

/// Checks all tables.
fn check(
    file: &dyn DomainFile,
    backing: Backing<'_>,
    cancel: &CancelFlag,
) -> Result<(qcow2::Header, TableFacts), FlattenError> {
    let stat = file.stat().map_err(CopyError::Source)?;
    let checked = qcow2::check_layer_for_reading(&FileImage::of_size(file, stat.bytes), backing, cancel);
    let (header, facts) = checked.map_err(|error| FlattenError::of_layer(file.entry(), error))?;
    let data_bytes = facts.data_clusters.saturating_mul(header.cluster_bytes());
    let mapped_bytes = data_bytes.min(stat.bytes);
    let maps_holes = file.has_holes() && stat.allocated_bytes < mapped_bytes - mapped_bytes / 8;
    Ok((header, TableFacts { maps_holes, has_compressed: data_bytes > stat.bytes }))
}
