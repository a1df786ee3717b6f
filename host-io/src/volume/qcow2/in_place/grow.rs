//! Grows an image's virtual size in place, with a new L1 table if the old one is too short.
//!
//! ```text
//!  longer copies of the dirty bitmaps, if there are any
//!  new L1 table, new refcount blocks (all behind the file's old end), refcounts of the new clusters ──► sync
//!  entries of the refcount table that lead to new blocks                                            ──► sync
//!  the header's first sector: size, L1 table, refcount table, bitmap directory                      ──► sync
//!  refcounts of what was replaced                                                                   ──► sync
//! ```
//! A power failure before the header write leaves the old image with leaked clusters; one after it leaves the new
//! image. Both are valid, and the same call can continue from either.

use crate::driver::DomainFile;
use crate::driver::chain;
use crate::order::CancelFlag;
use crate::volume::VOLUME_BYTES_MAX;
use crate::volume::extend_sparse;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::table_entries;
use crate::volume::qcow2::be::u64_at;
use crate::volume::qcow2::bitmaps::set::BitmapSet;
use crate::volume::qcow2::bitmaps::set::LayerBitmaps;
use crate::volume::qcow2::bitmaps::writer::free_bitmaps;
use crate::volume::qcow2::check::count_layer;
use crate::volume::qcow2::counted;
use crate::volume::qcow2::header::L1_BYTES_MAX;
use crate::volume::qcow2::header::REFCOUNT_TABLE_BYTES_MAX;
use crate::volume::qcow2::image::read_bytes;
use crate::volume::qcow2::in_place::rebase::replace_header;
use crate::volume::qcow2::refcounts::set_refcount;

/// The header's first sector, which a disk writes atomically.
pub(in crate::volume::qcow2) const SECTOR_BYTES: usize = 512;
const SIZE_AT: usize = 24;
const L1_ENTRIES_AT: usize = 36;
const L1_OFFSET_AT: usize = 40;
const REFCOUNT_TABLE_AT: usize = 48;
const REFCOUNT_TABLE_CLUSTERS_AT: usize = 56;

/// Tables are copied in chunks of this size.
const CHUNK_BYTES: u64 = 1 << 20;

/// Grows the image to at least `virtual_bytes` and returns its virtual size. The caller must hold the write lock.
pub fn grow(
    file: &dyn DomainFile,
    backing: Backing<'_>,
    virtual_bytes: u64,
    cancel: &CancelFlag,
) -> Result<u64, Qcow2Error> {
    let image = FileImage::new(file)?;
    let (mut header, _, usage) = count_layer(&image, backing, cancel)?;
    if header.virtual_bytes >= virtual_bytes {
        // What an earlier call wrote may not be durable.
        file.sync()?;
        return Ok(header.virtual_bytes);
    }
    refuse(&header, virtual_bytes)?;
    // QEMU does not open an image whose bitmaps were made for another size.
    let own = BitmapSet::merged(&[], &[LayerBitmaps::read(file, backing)?], &[]);
    let mut bitmaps = None;
    if !own.is_empty() {
        require_unchanged(file, &header)?;
        bitmaps = Some(own.append(file, &mut header, usage.end_of_used(), virtual_bytes, cancel)?);
    }
    let needed = virtual_bytes.div_ceil(header.l2_covers());
    let mut changed = Header { virtual_bytes, bitmaps, ..header.clone() };
    if needed > u64::from(header.l1_entries) {
        let plan = Plan::new(file, &header, needed)?;
        require_unchanged(file, &header)?;
        plan.write_new(file, &header)?;
        file.sync()?;
        require_unchanged(file, &header)?;
        plan.link_new_blocks(file, &header)?;
        plan.enter(&mut changed);
    }
    file.sync()?;
    if own.is_empty() {
        write_header(file, &header, &changed)?;
    } else {
        replace_header(file, &header, &changed)?;
    }
    file.sync()?;
    // The image has grown, even if freeing the replaced clusters fails.
    if let Err(error) = free_replaced(file, &header, &changed).and_then(|()| free_bitmaps(file, &header, &changed)) {
        tracing::warn!(
            volume = file.entry(),
            error = chain(&error),
            "cannot free the clusters of replaced tables; they are leaked"
        );
    }
    file.sync()?;
    Ok(virtual_bytes)
}

fn refuse(header: &Header, virtual_bytes: u64) -> Result<(), Qcow2Error> {
    if virtual_bytes > VOLUME_BYTES_MAX {
        return Err(Qcow2Error::TooLarge { bytes: virtual_bytes, limit: VOLUME_BYTES_MAX });
    }
    if header.version == 2 && header.snapshots > 0 {
        return Err(Qcow2Error::WouldBeLost {
            what: format!(
                "{} in a qcow2 version that does not record snapshot sizes",
                counted(header.snapshots, "internal snapshot")
            ),
            hint: "upgrade the image to version 3 first: `qemu-img amend -o compat=1.1 FILE`",
        });
    }
    let l1_bytes = virtual_bytes.div_ceil(header.l2_covers()).saturating_mul(8);
    if l1_bytes > L1_BYTES_MAX {
        let text = format!("an L1 table of {l1_bytes} bytes, which clusters of {} bytes need,", header.cluster_bytes());
        return Err(Qcow2Error::Unsupported(text));
    }
    Ok(())
}

/// The clusters to append to the file.
#[derive(Debug)]
struct Plan {
    l1_offset: u64,
    l1_entries: u64,
    /// New refcount blocks: index and offset.
    blocks: Vec<(u64, u64)>,
    /// A new refcount table: offset and clusters.
    table: Option<(u64, u64)>,
    /// Clusters that are new.
    first: u64,
    end: u64,
    /// Refcounts of one block.
    per_block: u64,
    /// The current refcount table.
    old_table: Vec<u64>,
}

impl Plan {
    fn new(file: &dyn DomainFile, header: &Header, l1_entries: u64) -> Result<Self, Qcow2Error> {
        let cluster_bytes = header.cluster_bytes();
        let image = FileImage::new(file)?;
        let table_bytes = u64::from(header.refcount_table_clusters) << header.cluster_bits;
        let table = read_bytes(&image, header.refcount_table_offset, usize::try_from(table_bytes).unwrap_or(0))?;
        let old_table = table_entries(&table).collect();
        let first = file.stat()?.bytes.div_ceil(cluster_bytes);
        let mut plan = Self {
            l1_offset: first * cluster_bytes,
            l1_entries,
            blocks: Vec::new(),
            table: None,
            first,
            end: first + (l1_entries * 8).div_ceil(cluster_bytes),
            per_block: (cluster_bytes * 8) >> header.refcount_order,
            old_table,
        };
        // New refcount blocks and tables need refcounts too.
        while plan.add_block(cluster_bytes) || plan.add_table(cluster_bytes)? {}
        Ok(plan)
    }

    fn block_indices(&self) -> std::ops::RangeInclusive<u64> {
        self.first / self.per_block..=self.end.saturating_sub(1) / self.per_block
    }

    /// The offset of an existing refcount block.
    fn old_block(&self, index: u64) -> Option<u64> {
        let entry = usize::try_from(index).ok().and_then(|index| self.old_table.get(index)).copied();
        entry.filter(|offset| *offset != 0)
    }

    fn add_block(&mut self, cluster_bytes: u64) -> bool {
        let missing = self
            .block_indices()
            .find(|index| self.old_block(*index).is_none() && self.blocks.iter().all(|(known, _)| known != index));
        let Some(index) = missing else { return false };
        self.blocks.push((index, self.end * cluster_bytes));
        self.end += 1;
        true
    }

    fn add_table(&mut self, cluster_bytes: u64) -> Result<bool, Qcow2Error> {
        let needed = self.block_indices().last().unwrap_or(0) + 1;
        let has = self.table.map_or(self.old_table.len() as u64, |(_, clusters)| clusters * cluster_bytes / 8);
        if needed <= has {
            return Ok(false);
        }
        let clusters = (needed * 8).div_ceil(cluster_bytes);
        if clusters * cluster_bytes > REFCOUNT_TABLE_BYTES_MAX {
            return Err(Qcow2Error::Unsupported("a refcount table of that size".to_owned()));
        }
        // A previously planned table that proved too short remains as a few leaked clusters.
        self.table = Some((self.end * cluster_bytes, clusters));
        self.end += clusters;
        Ok(true)
    }

    /// Writes the new tables and their refcounts. Nothing refers to them yet.
    fn write_new(&self, file: &dyn DomainFile, header: &Header) -> Result<(), Qcow2Error> {
        let cluster_bytes = header.cluster_bytes();
        extend_sparse(file, self.end * cluster_bytes)?;
        let image = FileImage::new(file)?;
        let old_bytes = u64::from(header.l1_entries) * 8;
        let mut at = 0;
        while at < old_bytes {
            let length = CHUNK_BYTES.min(old_bytes - at);
            let chunk = read_bytes(&image, header.l1_offset + at, usize::try_from(length).unwrap_or(0))?;
            file.write_at(&chunk, self.l1_offset + at)?;
            at += length;
        }
        for index in self.block_indices() {
            let new = self.blocks.iter().find(|(known, _)| *known == index).map(|(_, offset)| *offset);
            let Some(offset) = new.or(self.old_block(index)) else { continue };
            let from = self.first.max(index * self.per_block) - index * self.per_block;
            let to = self.end.min((index + 1) * self.per_block) - index * self.per_block;
            set_refcounts(file, header, offset, from..to, 1)?;
        }
        if let Some((offset, clusters)) = self.table {
            let mut table = self.old_table.clone();
            table.resize(usize::try_from(clusters * cluster_bytes / 8).unwrap_or(0), 0);
            for (index, block) in &self.blocks {
                if let Some(entry) = usize::try_from(*index).ok().and_then(|index| table.get_mut(index)) {
                    *entry = *block;
                }
            }
            let bytes: Vec<u8> = table.iter().flat_map(|entry| entry.to_be_bytes()).collect();
            file.write_at(&bytes, offset)?;
        }
        Ok(())
    }

    /// Links the new blocks into the existing refcount table.
    fn link_new_blocks(&self, file: &dyn DomainFile, header: &Header) -> Result<(), Qcow2Error> {
        if self.table.is_none() {
            for (index, offset) in &self.blocks {
                file.write_at(&offset.to_be_bytes(), header.refcount_table_offset + index * 8)?;
            }
        }
        Ok(())
    }

    fn enter(&self, header: &mut Header) {
        header.l1_offset = self.l1_offset;
        header.l1_entries = u32::try_from(self.l1_entries).unwrap_or(u32::MAX);
        if let Some((offset, clusters)) = self.table {
            header.refcount_table_offset = offset;
            header.refcount_table_clusters = u32::try_from(clusters).unwrap_or(u32::MAX);
        }
    }
}

/// Sets refcounts within one block, reading and writing only the bytes that hold them.
pub(in crate::volume::qcow2) fn set_refcounts(
    file: &dyn DomainFile,
    header: &Header,
    block: u64,
    range: std::ops::Range<u64>,
    value: u64,
) -> Result<(), Qcow2Error> {
    if range.is_empty() {
        return Ok(());
    }
    // The smallest range that holds complete refcounts of every width.
    let bits = 1_u64 << header.refcount_order;
    let start = range.start * bits / 64 * 8;
    let end = (range.end * bits).div_ceil(64) * 8;
    let length = usize::try_from(end - start).unwrap_or(0);
    let mut bytes = read_bytes(&FileImage::new(file)?, block + start, length)?;
    let skipped = start * 8 / bits;
    for index in range {
        set_refcount(&mut bytes, usize::try_from(index - skipped).unwrap_or(usize::MAX), header.refcount_order, value);
    }
    Ok(file.write_at(&bytes, block + start)?)
}

/// Replaces the header in a single sector write, which is atomic, and only if the old header is unchanged.
pub(in crate::volume::qcow2) fn write_header(
    file: &dyn DomainFile,
    old: &Header,
    new: &Header,
) -> Result<(), Qcow2Error> {
    let mut sector = require_unchanged(file, old)?;
    put_sizes(&mut sector, new);
    Ok(file.write_at(&sector, 0)?)
}

/// Returns the header's first sector if it is unchanged. A process that was paused and wrongly declared dead notices
/// here that another host has changed the image. Only fencing protects the gap between this check and the write.
pub(in crate::volume::qcow2) fn require_unchanged(
    file: &dyn DomainFile,
    known: &Header,
) -> Result<Vec<u8>, Qcow2Error> {
    let sector = read_bytes(&FileImage::new(file)?, 0, SECTOR_BYTES)?;
    let mut expected = sector.clone();
    put_sizes(&mut expected, known);
    if sector == expected { Ok(sector) } else { Err(Qcow2Error::ChangedMeanwhile) }
}

/// Writes the virtual size and the table locations into the header sector.
pub(in crate::volume::qcow2) fn put_sizes(sector: &mut [u8], header: &Header) {
    let mut put = |at: usize, bytes: &[u8]| {
        if let Some(place) = sector.get_mut(at..at + bytes.len()) {
            place.copy_from_slice(bytes);
        }
    };
    put(SIZE_AT, &header.virtual_bytes.to_be_bytes());
    put(L1_ENTRIES_AT, &header.l1_entries.to_be_bytes());
    put(L1_OFFSET_AT, &header.l1_offset.to_be_bytes());
    put(REFCOUNT_TABLE_AT, &header.refcount_table_offset.to_be_bytes());
    put(REFCOUNT_TABLE_CLUSTERS_AT, &header.refcount_table_clusters.to_be_bytes());
}

/// Frees the tables that the new header no longer refers to.
pub(in crate::volume::qcow2) fn free_replaced(
    file: &dyn DomainFile,
    old: &Header,
    new: &Header,
) -> Result<(), Qcow2Error> {
    let cluster_bytes = old.cluster_bytes();
    let mut replaced = Vec::new();
    if old.l1_offset != new.l1_offset {
        replaced.push((old.l1_offset, (u64::from(old.l1_entries) * 8).div_ceil(cluster_bytes)));
    }
    if old.refcount_table_offset != new.refcount_table_offset {
        replaced.push((old.refcount_table_offset, u64::from(old.refcount_table_clusters)));
    }
    let per_block = (cluster_bytes * 8) >> old.refcount_order;
    let image = FileImage::new(file)?;
    for (offset, clusters) in replaced {
        let first = offset / cluster_bytes;
        for cluster in first..first + clusters {
            let entry = read_bytes(&image, new.refcount_table_offset + cluster / per_block * 8, 8)?;
            if let Some(block) = u64_at(&entry, 0).filter(|block| *block != 0) {
                let index = cluster % per_block;
                set_refcounts(file, old, block, index..index + 1, 0)?;
            }
        }
    }
    Ok(())
}
