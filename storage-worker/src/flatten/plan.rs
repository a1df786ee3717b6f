//! Plans the reads for one unit of the guest's address space, from the tables alone.

use std::ops::Range;

use sdm_host_io::copy::UNIT_BYTES;

use super::Chain;
use super::FlattenError;
use super::layer::Content;
use super::range_read::Reads;

/// The cluster size of a qcow2 target, and the least that becomes a hole in a raw one. It equals the block of the
/// digest, so a cluster has one hash in the source and in the target.
pub(super) const TARGET_CLUSTER_BYTES: usize = sdm_proto::digest::BLOCK_BYTES;

/// Clusters of a unit.
pub(super) const UNIT_CLUSTERS: usize = UNIT_BYTES / TARGET_CLUSTER_BYTES;

/// What a cluster of the target becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterKind {
    /// The backing file shows through, or zeros if there is none.
    Unallocated,
    /// Zeros that hide the backing file.
    Zero,
    /// Data, unless it turns out to be all zeros.
    Data,
}

/// A unit of the guest's address space.
#[derive(Debug)]
pub(super) struct UnitPlan {
    /// Where it begins; a multiple of the unit.
    pub start: u64,
    /// Its length; shorter only at the end.
    pub length: usize,
    pub clusters: [ClusterKind; UNIT_CLUSTERS],
    /// The reads of the data clusters, relative to `start`.
    pub reads: Reads,
}

impl UnitPlan {
    pub fn empty(start: u64, length: usize) -> Self {
        Self { start, length, clusters: [ClusterKind::Unallocated; UNIT_CLUSTERS], reads: Vec::new() }
    }
}

/// Walks the guest's address space.
#[derive(Debug)]
pub(super) struct Planner {
    chain: Chain,
    virtual_bytes: u64,
    next: u64,
}

impl Planner {
    pub fn new(chain: Chain, virtual_bytes: u64) -> Self {
        Self { chain, virtual_bytes, next: 0 }
    }

    /// Skips the guest's address space before `offset`, a multiple of the unit.
    pub fn starting_at(self, offset: u64) -> Self {
        Self { next: offset, ..self }
    }

    pub fn chain(&mut self) -> &mut Chain {
        &mut self.chain
    }

    pub fn position(&self) -> u64 {
        self.next.min(self.virtual_bytes)
    }

    /// Returns the next unit that holds anything. Empty ranges are skipped cheaply.
    pub fn next(&mut self) -> Result<Option<UnitPlan>, FlattenError> {
        while self.next < self.virtual_bytes {
            let start = self.next;
            let left = self.virtual_bytes - start;
            let unit = left.min(UNIT_BYTES as u64);
            if self.empty_bytes(start, unit)? == unit {
                let length = self.empty_bytes(start, left)?;
                self.next = start + (length - length % UNIT_BYTES as u64).max(unit);
                continue;
            }
            self.next = start + UNIT_BYTES as u64;
            let plan = self.unit(start)?;
            if plan.clusters.iter().any(|cluster| *cluster != ClusterKind::Unallocated) {
                return Ok(Some(plan));
            }
        }
        Ok(None)
    }

    /// The length of the run from `start`, up to `limit`, if the target gets nothing for it. Otherwise 0.
    fn empty_bytes(&mut self, start: u64, limit: u64) -> Result<u64, FlattenError> {
        let (content, length) = self.chain.content_at(start, limit)?;
        let is_empty = content == Content::Unallocated || (content == Content::Zero && !self.chain.has_backing());
        Ok(if is_empty { length } else { 0 })
    }

    /// Like `next`, but if the result needs BLAKE3, also returns the units that hold nothing.
    pub fn next_of_raw(&mut self) -> Result<Option<UnitPlan>, FlattenError> {
        let start = self.next;
        if !self.chain.blake3 || start >= self.virtual_bytes {
            return self.next();
        }
        self.next += UNIT_BYTES as u64;
        self.unit(start).map(Some)
    }

    /// Plans the unit at `start`, even if it is empty.
    pub fn unit(&mut self, start: u64) -> Result<UnitPlan, FlattenError> {
        let length = usize::try_from(self.virtual_bytes - start).unwrap_or(UNIT_BYTES).min(UNIT_BYTES);
        let mut plan = UnitPlan::empty(start, length);
        let mut at = 0;
        while at < length {
            let end = (at - at % TARGET_CLUSTER_BYTES + TARGET_CLUSTER_BYTES).min(length);
            let cluster = self.cluster(start, at..end)?;
            if cluster == ClusterKind::Data {
                self.chain.add_reads(start, at..end, &mut plan.reads)?;
            }
            if let Some(place) = plan.clusters.get_mut(at / TARGET_CLUSTER_BYTES) {
                *place = cluster;
            }
            at = end;
        }
        Ok(plan)
    }

    fn cluster(&mut self, start: u64, cluster: Range<usize>) -> Result<ClusterKind, FlattenError> {
        self.chain.cluster(start + cluster.start as u64..start + cluster.end as u64)
    }
}
