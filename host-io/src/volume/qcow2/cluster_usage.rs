//! Tracks a reference count and a metadata bit for each cluster of a file.

use super::Qcow2Error;
use super::header::outside;
use super::used_bytes::UsedBytes;

/// The limit for checked clusters: 16 TiB with 64 KiB clusters. At 2 bytes per counter, it bounds memory to 512 MiB, of
/// which only the used part is touched.
const CLUSTERS_MAX: u64 = 1 << 28;

#[derive(Debug)]
pub(super) struct ClusterUsage {
    cluster_bits: u32,
    file_bytes: u64,
    /// Saturates at its largest value, which then means "at least".
    references: Vec<u16>,
    metadata: Vec<u64>,
    has_shared: bool,
    /// The highest end of all references.
    end: u64,
    /// Tracked only on request.
    pub used_bytes: Option<UsedBytes>,
}

impl ClusterUsage {
    pub fn new(file_bytes: u64, cluster_bits: u32) -> Result<Self, Qcow2Error> {
        let clusters = file_bytes.div_ceil(1 << cluster_bits);
        let too_many = || Qcow2Error::Unsupported(format!("a file of {clusters} clusters, more than {CLUSTERS_MAX},"));
        if clusters > CLUSTERS_MAX {
            return Err(too_many());
        }
        let count = usize::try_from(clusters).map_err(|_| too_many())?;
        Ok(Self {
            cluster_bits,
            file_bytes,
            references: vec![0; count],
            metadata: vec![0; count.div_ceil(64)],
            has_shared: false,
            end: 0,
            used_bytes: None,
        })
    }

    pub fn with_used_bytes(self) -> Self {
        Self { used_bytes: Some(UsedBytes::new(self.references.len(), self.cluster_bits)), ..self }
    }

    /// Notes bytes that a structure has written, within a range that it has claimed or refers to.
    pub fn note_used(&mut self, range: std::ops::Range<u64>) {
        if let Some(used) = &mut self.used_bytes {
            used.add(range);
        }
    }

    pub fn end_of_references(&self) -> u64 {
        self.end
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Counted references, cluster by cluster.
    pub fn references(&self) -> &[u16] {
        &self.references
    }

    /// The number of the first cluster after the last one that is in use.
    pub fn end_of_used(&self) -> u64 {
        self.references.iter().rposition(|references| *references > 0).map_or(0, |last| last as u64 + 1)
    }

    /// Whether any data cluster has more than one reference.
    pub fn has_shared(&self) -> bool {
        self.has_shared
    }

    fn is_metadata(&self, cluster: usize) -> bool {
        self.metadata.get(cluster / 64).is_some_and(|word| word >> (cluster % 64) & 1 == 1)
    }

    fn clusters_of(&self, offset: u64, length: u64) -> std::ops::Range<usize> {
        let first = offset >> self.cluster_bits;
        let last = offset.saturating_add(length.saturating_sub(1)) >> self.cluster_bits;
        let index = |cluster| usize::try_from(cluster).unwrap_or(usize::MAX);
        index(first)..index(last).saturating_add(1).min(self.references.len())
    }

    /// Records `times` references to a table, which must be aligned, inside the file, and in otherwise unused clusters.
    pub fn claim(&mut self, what: &'static str, offset: u64, length: u64, times: u16) -> Result<(), Qcow2Error> {
        self.claim_with_gaps(what, offset, length, times)?;
        self.note_used(offset..offset + length);
        Ok(())
    }

    /// Like `claim`, for a table whose entries the caller notes as used.
    pub fn claim_with_gaps(
        &mut self,
        what: &'static str,
        offset: u64,
        length: u64,
        times: u16,
    ) -> Result<(), Qcow2Error> {
        if !offset.is_multiple_of(1 << self.cluster_bits) {
            return Err(Qcow2Error::Misaligned { what, offset });
        }
        if length == 0 {
            return Ok(());
        }
        outside(what, offset, length, self.file_bytes)?;
        self.end = self.end.max(offset + length);
        for cluster in self.clusters_of(offset, length) {
            if self.is_metadata(cluster) {
                let offset = (cluster as u64) << self.cluster_bits;
                return Err(Qcow2Error::Overlap { what, offset });
            }
            if let Some(word) = self.metadata.get_mut(cluster / 64) {
                *word |= 1 << (cluster % 64);
            }
            self.count(cluster, times);
        }
        Ok(())
    }

    /// Records guest data, which must be inside the file and must not overlap a table. Claim all tables first.
    pub fn refer(&mut self, what: &'static str, offset: u64, length: u64, times: u16) -> Result<(), Qcow2Error> {
        outside(what, offset, length, self.file_bytes)?;
        self.end = self.end.max(offset + length);
        for cluster in self.clusters_of(offset, length) {
            if self.is_metadata(cluster) {
                return Err(Qcow2Error::Overlap { what, offset });
            }
            let counted = self.count(cluster, times);
            self.has_shared |= counted > 1;
        }
        Ok(())
    }

    fn count(&mut self, cluster: usize, times: u16) -> u16 {
        match self.references.get_mut(cluster) {
            Some(count) => {
                *count = count.saturating_add(times);
                *count
            }
            None => 0,
        }
    }

    /// How often the cluster at an offset is referred to.
    pub fn references_at(&self, offset: u64) -> u16 {
        let cluster = usize::try_from(offset >> self.cluster_bits).unwrap_or(usize::MAX);
        self.references.get(cluster).copied().unwrap_or(0)
    }
}
