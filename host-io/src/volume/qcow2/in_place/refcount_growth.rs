//! Adds refcount blocks for the clusters that an image is about to get, and a longer refcount table if needed.
//!
//! ```text
//!  the file made longer; new blocks and a new table behind the last cluster in use, counted ──► sync
//!  one new block: its entry in the table; more: the header's first sector, to the new table  ──► sync
//!  refcounts of the old table
//! ```
//! Blocks count each other. If more than one is new, a single sector write activates them all, so that none is ever in
//! use without being counted.

use std::ops::Range;

use crate::driver::DomainFile;
use crate::volume::extend_sparse;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::table_entries;
use crate::volume::qcow2::header::REFCOUNT_TABLE_BYTES_MAX;
use crate::volume::qcow2::image::read_bytes;
use crate::volume::qcow2::in_place::grow::free_replaced;
use crate::volume::qcow2::in_place::grow::set_refcounts;
use crate::volume::qcow2::in_place::grow::write_header;
use crate::volume::qcow2::refcounts::set_refcount;

/// The refcounts of an image in place.
#[derive(Debug)]
pub(in crate::volume::qcow2) struct RefcountGrowth {
    header: Header,
    /// The offset of each block; 0 if it is missing.
    blocks: Vec<u64>,
    /// Clusters before this can be counted.
    end: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    table_clusters: u64,
    /// Indices of blocks.
    missing: Vec<u64>,
    end: u64,
}

impl RefcountGrowth {
    pub fn of(file: &dyn DomainFile, header: Header) -> Result<Self, Qcow2Error> {
        let bytes = u64::from(header.refcount_table_clusters) << header.cluster_bits;
        let table =
            read_bytes(&FileImage::new(file)?, header.refcount_table_offset, usize::try_from(bytes).unwrap_or(0))?;
        let blocks = table_entries(&table).collect();
        Ok(Self { header, blocks, end: 0 })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn end(&self) -> u64 {
        self.end
    }

    fn per_block(&self) -> u64 {
        (self.header.cluster_bytes() * 8) >> self.header.refcount_order
    }

    fn block(&self, index: u64) -> Option<u64> {
        let block = usize::try_from(index).ok().and_then(|index| self.blocks.get(index)).copied();
        block.filter(|offset| *offset != 0)
    }

    /// Plans the refcount blocks and table for `clusters` new clusters, which follow those additions at `first`.
    /// Missing blocks are added starting with the one for cluster `from`.
    fn plan(&self, from: u64, first: u64, clusters: u64) -> Result<Plan, Qcow2Error> {
        let cluster_bytes = self.header.cluster_bytes();
        let per_block = self.per_block();
        let mut plan = Plan::default();
        loop {
            let end = first + plan.table_clusters + plan.missing.len() as u64 + clusters;
            let last = end.saturating_sub(1) / per_block;
            let missing: Vec<u64> = (from / per_block..=last).filter(|index| self.block(*index).is_none()).collect();
            let has = self.blocks.len() as u64;
            let table_clusters = if missing.len() > 1 || last >= has {
                ((last + 1).max(has) * 8).div_ceil(cluster_bytes).max(plan.table_clusters)
            } else {
                plan.table_clusters
            };
            if table_clusters * cluster_bytes > REFCOUNT_TABLE_BYTES_MAX {
                return Err(Qcow2Error::Unsupported("a refcount table of that size".to_owned()));
            }
            let next = Plan { table_clusters, missing, end };
            if next == plan {
                return Ok(plan);
            }
            plan = next;
        }
    }

    /// The size of `clusters` clusters after `first`, including the refcount structures that they need.
    pub fn bytes_for(&self, first: u64, clusters: u64) -> u64 {
        let end = self.plan(first, first, clusters).map_or(first.saturating_add(clusters), |plan| plan.end);
        end.saturating_sub(first).saturating_mul(self.header.cluster_bytes())
    }

    /// Adds refcount capacity for `clusters` clusters after `first`, the first unused cluster. Returns the first
    /// cluster after the added structures.
    pub fn make(&mut self, file: &dyn DomainFile, first: u64, clusters: u64) -> Result<u64, Qcow2Error> {
        self.apply(file, &self.plan(first, first, clusters)?, first)
    }

    /// Adds the blocks that are missing for the clusters before `first`, the first one that nothing uses. Returns
    /// whether any was missing. The caller must write the refcounts of those clusters.
    pub fn add_missing_blocks(&mut self, file: &dyn DomainFile, first: u64) -> Result<bool, Qcow2Error> {
        let plan = self.plan(0, first, 0)?;
        if plan.missing.is_empty() {
            return Ok(false);
        }
        self.apply(file, &plan, first).map(|_| true)
    }

    fn apply(&mut self, file: &dyn DomainFile, plan: &Plan, first: u64) -> Result<u64, Qcow2Error> {
        extend_sparse(file, plan.end * self.header.cluster_bytes())?;
        let added = first..first + plan.table_clusters + plan.missing.len() as u64;
        if !added.is_empty() {
            self.add(file, plan, &added)?;
        }
        self.end = plan.end;
        Ok(added.end)
    }

    fn add(&mut self, file: &dyn DomainFile, plan: &Plan, added: &Range<u64>) -> Result<(), Qcow2Error> {
        let cluster_bytes = self.header.cluster_bytes();
        let per_block = self.per_block();
        let old = self.header.clone();
        let table_entries = (plan.table_clusters * cluster_bytes / 8).max(self.blocks.len() as u64);
        // Update the existing blocks first, before the new blocks are added to the list.
        self.set(file, added.clone(), 1)?;
        self.blocks.resize(usize::try_from(table_entries).unwrap_or(0), 0);
        for (number, index) in (0..).zip(&plan.missing) {
            let offset = (added.start + plan.table_clusters + number) * cluster_bytes;
            let mut counts = vec![0; usize::try_from(cluster_bytes).unwrap_or(0)];
            for cluster in added.clone().filter(|cluster| cluster / per_block == *index) {
                let within = usize::try_from(cluster % per_block).unwrap_or(usize::MAX);
                set_refcount(&mut counts, within, old.refcount_order, 1);
            }
            file.write_at(&counts, offset)?;
            if let Some(place) = usize::try_from(*index).ok().and_then(|index| self.blocks.get_mut(index)) {
                *place = offset;
            }
        }
        if plan.table_clusters == 0 {
            file.sync()?;
            for index in &plan.missing {
                let offset = self.block(*index).unwrap_or(0);
                file.write_at(&offset.to_be_bytes(), old.refcount_table_offset + index * 8)?;
            }
            return Ok(file.sync()?);
        }
        let table: Vec<u8> = self.blocks.iter().flat_map(|offset| offset.to_be_bytes()).collect();
        self.header.refcount_table_offset = added.start * cluster_bytes;
        self.header.refcount_table_clusters = u32::try_from(plan.table_clusters).unwrap_or(u32::MAX);
        file.write_at(&table, self.header.refcount_table_offset)?;
        file.sync()?;
        write_header(file, &old, &self.header)?;
        file.sync()?;
        free_replaced(file, &old, &self.header)
    }

    /// Sets refcounts where there are blocks for them.
    pub fn set(&self, file: &dyn DomainFile, clusters: Range<u64>, value: u64) -> Result<(), Qcow2Error> {
        let per_block = self.per_block();
        let mut at = clusters.start;
        while at < clusters.end {
            let index = at / per_block;
            let end = clusters.end.min((at / per_block + 1) * per_block);
            if let Some(block) = self.block(index) {
                let base = index * per_block;
                set_refcounts(file, &self.header, block, at - base..end - base, value)?;
            }
            at = end;
        }
        Ok(())
    }
}
