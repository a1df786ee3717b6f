//! Adds clusters to an image in place, in batches. The caller writes their data. Only `replace` and `discard` change
//! existing guest data.
//!
//! ```text
//!  data after the last cluster in use, new L2 tables, refcounts of both ──► sync
//!  entries in existing L2 tables and in the L1 table ──► durable with the next sync
//! ```
//! A power failure in between leaks clusters after the last one in use, and the next run reuses them first.

use crate::copy::run_together;
use crate::driver::DIRECT_ALIGNMENT;
use crate::volume::qcow2::image::table_depth;
use crate::volume::qcow2::table_cache::TableCache;
use sdm_proto::failpoint;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::table_entries;
use crate::volume::qcow2::be::u64_at;
use crate::volume::qcow2::check::count_layer;
use crate::volume::qcow2::cluster_usage::ClusterUsage;
use crate::volume::qcow2::counted;
use crate::volume::qcow2::image::read_bytes;
use crate::volume::qcow2::in_place::refcount_growth::RefcountGrowth;
use crate::volume::qcow2::tables::ALL_ZERO;
use crate::volume::qcow2::tables::COMPRESSED;
use crate::volume::qcow2::tables::COPIED;
use crate::volume::qcow2::tables::OFFSET_MASK;

/// The only width of refcounts in images created by sdm: 16 bits.
const REFCOUNT_ORDER: u32 = 4;

/// What a batch adds to one L2 table.
#[derive(Debug, Default)]
struct TableChange {
    /// The offset of the table, if it is new.
    new: Option<u64>,
    /// Index and value; indices rise.
    entries: Vec<(usize, u64)>,
}

impl TableChange {
    /// The bytes of the table that hold the changed entries, in whole blocks, which a LUN writes without reading them.
    fn span(&self, table_bytes: usize) -> Range<usize> {
        let start = self.entries.first().map_or(0, |(index, _)| index * 8);
        let end = self.entries.last().map_or(0, |(index, _)| index * 8 + 8);
        start - start % DIRECT_ALIGNMENT..end.next_multiple_of(DIRECT_ALIGNMENT).min(table_bytes)
    }

    /// Changes a part of the table that begins at the byte `start`.
    fn apply_to(&self, part: &mut [u8], start: usize) {
        for (index, entry) in &self.entries {
            part[index * 8 - start..][..8].copy_from_slice(&entry.to_be_bytes());
        }
    }
}

/// What an image stores for one cluster of the guest.
#[derive(Debug, Clone, Copy)]
pub struct StoredCluster {
    /// Its place in the file. A cluster of zeros can have one too.
    pub offset: Option<u64>,
    pub is_zero: bool,
}

/// Adds clusters at ascending guest addresses. The caller must hold the image's write lock.
#[derive(Debug)]
pub struct ClusterAllocator<'f> {
    file: &'f dyn DomainFile,
    refcounts: RefcountGrowth,
    /// The references before any change.
    usage: ClusterUsage,
    l1: Vec<u64>,
    /// Whole L2 tables, as they were before this batch.
    tables: TableCache,
    /// The next cluster to allocate.
    next: u64,
    /// Clusters from here on are allocated but have no refcount yet.
    uncounted: u64,
    changes: BTreeMap<u64, TableChange>,
}

impl<'f> ClusterAllocator<'f> {
    /// Requires a valid image that sdm created.
    pub fn new(file: &'f dyn DomainFile, backing: Backing<'_>, cancel: &CancelFlag) -> Result<Self, Qcow2Error> {
        let image = FileImage::new(file)?;
        let (header, _, usage) = count_layer(&image, backing, cancel)?;
        refuse(&header)?;
        let l1_bytes = usize::try_from(u64::from(header.l1_entries) * 8).unwrap_or(0);
        let l1 = read_bytes(&image, header.l1_offset, l1_bytes)?;
        let l1: Vec<u64> = table_entries(&l1).collect();
        require_own_tables(&l1, &usage)?;
        let next = usage.end_of_used();
        let tables = TableCache::new(header.cluster_bytes() as usize, l1.len() as u64);
        let refcounts = RefcountGrowth::of(file, header)?;
        Ok(Self { file, refcounts, usage, l1, tables, next, uncounted: next, changes: BTreeMap::new() })
    }

    pub fn virtual_bytes(&self) -> u64 {
        self.refcounts.header().virtual_bytes
    }

    pub fn cluster_bytes(&self) -> u64 {
        self.refcounts.header().cluster_bytes()
    }

    /// Which L2 table a guest address belongs to.
    pub fn table_of(&self, guest: u64) -> u64 {
        guest / self.refcounts.header().l2_covers()
    }

    pub fn has_table(&self, table: u64) -> bool {
        self.table_at(table) != 0
    }

    fn table_at(&self, table: u64) -> u64 {
        let entry = usize::try_from(table).ok().and_then(|index| self.l1.get(index));
        entry.map_or(0, |entry| entry & OFFSET_MASK)
    }

    fn entry_index(&self, guest: u64) -> usize {
        let header = self.refcounts.header();
        usize::try_from(guest % header.l2_covers() / header.cluster_bytes()).unwrap_or(usize::MAX)
    }

    /// Whether the cluster at a guest address hid the backing file before this batch.
    pub fn holds(&mut self, guest: u64) -> Result<bool, Qcow2Error> {
        Ok(self.entry(guest)? & !COPIED != 0)
    }

    /// The cluster at a guest address before this batch. Refuses one that cannot be overwritten.
    pub fn stored(&mut self, guest: u64) -> Result<StoredCluster, Qcow2Error> {
        let entry = self.entry(guest)?;
        if entry & COMPRESSED != 0 {
            return Err(Qcow2Error::NotInPlace("overwriting a compressed cluster".to_owned()));
        }
        let offset = Some(entry & OFFSET_MASK).filter(|offset| *offset != 0);
        if offset.is_some_and(|offset| self.usage.references_at(offset) != 1) {
            return Err(Qcow2Error::NotInPlace("overwriting a cluster that is used twice".to_owned()));
        }
        Ok(StoredCluster { offset, is_zero: entry & ALL_ZERO != 0 })
    }

    fn entry(&mut self, guest: u64) -> Result<u64, Qcow2Error> {
        let table = self.table_of(guest);
        let offset = self.table_at(table);
        if offset == 0 {
            return Ok(0);
        }
        let at = self.entry_index(guest) * 8;
        let image = FileImage::of_size(self.file, self.bytes_in_use());
        let locate = |table: u64| Ok(Some(self.l1[table as usize] & OFFSET_MASK).filter(|offset| *offset != 0));
        Ok(u64_at(self.tables.window(&image, table, offset, locate)?, at).unwrap_or(0))
    }

    /// An upper bound for the size of `clusters` clusters and their refcounts.
    pub fn bytes_for(&self, clusters: u64) -> u64 {
        self.refcounts.bytes_for(self.next, clusters)
    }

    /// Up to the end of the last cluster in use.
    pub fn bytes_in_use(&self) -> u64 {
        self.next.saturating_mul(self.cluster_bytes())
    }

    /// Adds refcount capacity for `clusters` clusters. Call it once, before adding anything.
    pub fn make_room(&mut self, clusters: u64) -> Result<(), Qcow2Error> {
        self.next = self.refcounts.make(self.file, self.next, clusters)?;
        self.uncounted = self.next;
        Ok(())
    }

    fn take(&mut self) -> Result<u64, Qcow2Error> {
        if self.next >= self.refcounts.end() {
            return Err(Qcow2Error::Invalid("more clusters were added than were reserved".to_owned()));
        }
        let offset = self.next * self.cluster_bytes();
        self.next += 1;
        Ok(offset)
    }

    /// Adds a data cluster, and returns the offset at which to write it.
    pub fn put(&mut self, guest: u64) -> Result<u64, Qcow2Error> {
        let offset = self.take()?;
        self.change(guest, offset | COPIED)?;
        Ok(offset)
    }

    /// Marks a cluster as reading zeros.
    pub fn zero(&mut self, guest: u64) -> Result<(), Qcow2Error> {
        self.change(guest, ALL_ZERO)
    }

    /// Returns the offset of the stored cluster, or adds one. A power failure can leave a mix of old and new data there.
    pub fn replace(&mut self, guest: u64) -> Result<u64, Qcow2Error> {
        let stored = self.stored(guest)?;
        let Some(offset) = stored.offset else { return self.put(guest) };
        if stored.is_zero {
            self.change(guest, offset | COPIED)?;
        }
        Ok(offset)
    }

    /// Makes any cluster read as zeros. It keeps its place in the file, which is returned, so no refcount changes.
    pub fn discard(&mut self, guest: u64) -> Result<Option<u64>, Qcow2Error> {
        let stored = self.stored(guest)?;
        if !self.reads_zeros(stored) {
            let place = stored.offset.map_or(0, |offset| offset | COPIED);
            self.change(guest, place | ALL_ZERO)?;
        }
        Ok(stored.offset)
    }

    /// Whether the tables alone make the cluster read as zeros.
    pub fn reads_zeros(&self, stored: StoredCluster) -> bool {
        let has_backing = self.refcounts.header().backing.is_some();
        stored.is_zero || (stored.offset.is_none() && !has_backing)
    }

    fn change(&mut self, guest: u64, entry: u64) -> Result<(), Qcow2Error> {
        let table = self.table_of(guest);
        let index = self.entry_index(guest);
        if !self.changes.contains_key(&table) {
            let new = if self.has_table(table) { None } else { Some(self.take()?) };
            self.changes.insert(table, TableChange { new, entries: Vec::new() });
        }
        if let Some(change) = self.changes.get_mut(&table) {
            change.entries.push((index, entry));
        }
        Ok(())
    }

    /// Whether this batch changes a table. Otherwise it has only overwritten clusters.
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Makes this batch's clusters and refcounts durable. No table refers to them yet. All writes of data must have ended.
    pub fn settle(&mut self) -> Result<(), Qcow2Error> {
        let file = self.file;
        let length = self.cluster_bytes() as usize;
        let new_tables = self.changes.values().filter_map(|change| Some((change.new?, change)));
        let write = |(offset, change): (u64, &TableChange)| {
            let mut table = vec![0; length];
            change.apply_to(&mut table, 0);
            file.write_at(&table, offset)
        };
        run_together(table_depth(file, length), new_tables, write, |written| written)?;
        self.refcounts.set(file, self.uncounted..self.next, 1)?;
        self.uncounted = self.next;
        if failpoint::skips("plant.entries-before-data") {
            return Ok(());
        }
        Ok(file.sync()?)
    }

    /// Links the synced batch into the tables. The change is durable with the next sync.
    ///
    /// One write covers all changed entries of a table. Those between them keep their bytes, so it may be torn anywhere.
    pub fn enter(&mut self) -> Result<(), Qcow2Error> {
        let file = self.file;
        let length = self.cluster_bytes() as usize;
        let image = FileImage::of_size(file, self.bytes_in_use());
        let changes = std::mem::take(&mut self.changes);
        let mut old_tables = Vec::new();
        let mut linked = Vec::new();
        for (table, change) in &changes {
            self.tables.forget(*table);
            match change.new {
                Some(offset) => {
                    self.l1[*table as usize] = offset | COPIED;
                    linked.push(*table as usize);
                }
                None => old_tables.push((self.table_at(*table), change)),
            }
        }
        let update = |(offset, change): (u64, &TableChange)| {
            let span = change.span(length);
            let mut bytes = read_bytes(&image, offset + span.start as u64, span.len())?;
            change.apply_to(&mut bytes, span.start);
            Ok::<_, Qcow2Error>(file.write_at(&bytes, offset + span.start as u64)?)
        };
        run_together(table_depth(file, length), old_tables.into_iter(), update, |updated| updated)?;
        if let Some((first, last)) = linked.first().zip(linked.last()) {
            let bytes: Vec<u8> = self.l1[*first..=*last].iter().flat_map(|entry| entry.to_be_bytes()).collect();
            file.write_at(&bytes, self.refcounts.header().l1_offset + *first as u64 * 8)?;
        }
        Ok(())
    }

    /// Makes all changes durable, and frees the refcounts past the last used cluster.
    pub fn finish(self) -> Result<(), Qcow2Error> {
        self.file.sync()?;
        let clusters = self.file.stat()?.bytes.div_ceil(self.cluster_bytes());
        self.refcounts.set(self.file, self.next..clusters, 0)?;
        Ok(self.file.sync()?)
    }
}

/// Refuses features that sdm's own images do not have.
fn refuse(header: &Header) -> Result<(), Qcow2Error> {
    let what = if header.version != 3 {
        format!("version {}", header.version)
    } else if header.refcount_order != REFCOUNT_ORDER {
        format!("refcounts of {} bits", 1_u64 << header.refcount_order)
    } else if header.extended_l2 {
        "subclusters".to_owned()
    } else if header.snapshots > 0 {
        counted(header.snapshots, "internal snapshot")
    } else {
        return Ok(());
    };
    Err(Qcow2Error::NotInPlace(format!("writing in place into an image with {what}")))
}

/// A table that two entries lead to would change in two places.
fn require_own_tables(l1: &[u64], usage: &ClusterUsage) -> Result<(), Qcow2Error> {
    let shared = l1.iter().map(|entry| entry & OFFSET_MASK).find(|at| *at != 0 && usage.references_at(*at) != 1);
    match shared {
        None => Ok(()),
        Some(offset) => {
            let text = format!("writing in place into an image whose L2 table at byte {offset} is used twice");
            Err(Qcow2Error::NotInPlace(text))
        }
    }
}
