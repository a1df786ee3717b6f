//! Adds clusters to an image in place, in batches. Only `replace` and `discard` change existing guest data.
//!
//! ```text
//!  data after the last cluster in use, new L2 tables, refcounts of both ──► sync
//!  entries in existing L2 tables and in the L1 table ──► durable with the next sync
//! ```
//! A power failure in between leaks clusters after the last one in use, and the next run reuses them first.

use std::collections::BTreeMap;

use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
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
    /// The index and contents of the L2 table that was read last.
    cached_table: Option<(u64, Vec<u8>)>,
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
        let l1: Vec<u64> = l1.chunks_exact(8).filter_map(|entry| u64_at(entry, 0)).collect();
        require_own_tables(&l1, &usage)?;
        let next = usage.end_of_used();
        let refcounts = RefcountGrowth::of(file, header)?;
        Ok(Self { file, refcounts, usage, l1, cached_table: None, next, uncounted: next, changes: BTreeMap::new() })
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
            return Err(Qcow2Error::Unsupported("overwriting a compressed cluster".to_owned()));
        }
        let offset = Some(entry & OFFSET_MASK).filter(|offset| *offset != 0);
        if offset.is_some_and(|offset| self.usage.references_at(offset) != 1) {
            return Err(Qcow2Error::Unsupported("overwriting a cluster that is used twice".to_owned()));
        }
        Ok(StoredCluster { offset, is_zero: entry & ALL_ZERO != 0 })
    }

    fn entry(&mut self, guest: u64) -> Result<u64, Qcow2Error> {
        let table = self.table_of(guest);
        if self.cached_table.as_ref().is_none_or(|(cached, _)| *cached != table) {
            let bytes = match self.table_at(table) {
                0 => Vec::new(),
                offset => {
                    let length = usize::try_from(self.cluster_bytes()).unwrap_or(0);
                    read_bytes(&FileImage::new(self.file)?, offset, length)?
                }
            };
            self.cached_table = Some((table, bytes));
        }
        let at = self.entry_index(guest).saturating_mul(8);
        Ok(self.cached_table.as_ref().and_then(|(_, bytes)| u64_at(bytes, at)).unwrap_or(0))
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

    /// Writes a data cluster and returns its offset.
    pub fn put(&mut self, guest: u64, bytes: &[u8]) -> Result<u64, Qcow2Error> {
        let offset = self.take()?;
        self.file.write_at(bytes, offset)?;
        self.change(guest, offset | COPIED)?;
        Ok(offset)
    }

    /// Marks a cluster as reading zeros.
    pub fn zero(&mut self, guest: u64) -> Result<(), Qcow2Error> {
        self.change(guest, ALL_ZERO)
    }

    /// Writes a data cluster over the stored one, or adds it. A power failure can leave a mix of old and new data.
    pub fn replace(&mut self, guest: u64, bytes: &[u8]) -> Result<(), Qcow2Error> {
        let stored = self.stored(guest)?;
        let Some(offset) = stored.offset else { return self.put(guest, bytes).map(drop) };
        self.file.write_at(bytes, offset)?;
        if stored.is_zero {
            self.change(guest, offset | COPIED)?;
        }
        Ok(())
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

    /// Makes this batch's clusters and refcounts durable. No table refers to them yet.
    pub fn settle(&mut self) -> Result<(), Qcow2Error> {
        let length = usize::try_from(self.cluster_bytes()).unwrap_or(0);
        for change in self.changes.values() {
            let Some(offset) = change.new else { continue };
            let mut table = vec![0; length];
            for (index, entry) in &change.entries {
                if let Some(place) = table.get_mut(index * 8..index * 8 + 8) {
                    place.copy_from_slice(&entry.to_be_bytes());
                }
            }
            self.file.write_at(&table, offset)?;
        }
        self.refcounts.set(self.file, self.uncounted..self.next, 1)?;
        self.uncounted = self.next;
        Ok(self.file.sync()?)
    }

    /// Links the synced batch into the tables. The change is durable with the next sync.
    pub fn enter(&mut self) -> Result<(), Qcow2Error> {
        let l1_offset = self.refcounts.header().l1_offset;
        self.cached_table = None;
        for (table, change) in std::mem::take(&mut self.changes) {
            if let Some(offset) = change.new {
                let entry = offset | COPIED;
                self.file.write_at(&entry.to_be_bytes(), l1_offset + table * 8)?;
                if let Some(place) = usize::try_from(table).ok().and_then(|index| self.l1.get_mut(index)) {
                    *place = entry;
                }
                continue;
            }
            let offset = self.table_at(table);
            for run in change.entries.chunk_by(|(index, _), (next, _)| index + 1 == *next) {
                let Some((first, _)) = run.first() else { continue };
                let bytes: Vec<u8> = run.iter().flat_map(|(_, entry)| entry.to_be_bytes()).collect();
                self.file.write_at(&bytes, offset + *first as u64 * 8)?;
            }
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
    Err(Qcow2Error::Unsupported(format!("writing in place into an image with {what}")))
}

/// A table that two entries lead to would change in two places.
fn require_own_tables(l1: &[u64], usage: &ClusterUsage) -> Result<(), Qcow2Error> {
    let shared = l1.iter().map(|entry| entry & OFFSET_MASK).find(|at| *at != 0 && usage.references_at(*at) != 1);
    match shared {
        None => Ok(()),
        Some(offset) => {
            let text = format!("writing in place into an image whose L2 table at byte {offset} is used twice");
            Err(Qcow2Error::Unsupported(text))
        }
    }
}
