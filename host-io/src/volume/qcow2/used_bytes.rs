//! Finds the bytes of a file that belong to its image. QEMU writes nothing else, so on a LUN the rest is an earlier owner's.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Header;
use super::Qcow2Error;
use super::check::count_into;
use super::check::count_references;
use super::cluster_usage::ClusterUsage;
use super::decompress::stored_length;
use super::image::FileImage;
use super::image::Image;
use super::image::read_bytes;
use super::refcounts::compare;
use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::volume::RangeSet;

/// The bytes that the structures of an image have. Most fill their clusters, which take one flag each.
#[derive(Debug)]
pub(super) struct UsedBytes {
    cluster_bits: u32,
    is_whole: Vec<bool>,
    parts: RangeSet,
    /// The stated ends of compressed clusters, by their starts. A cluster is dropped once another one continues it.
    compressed: BTreeMap<u64, u64>,
}

impl UsedBytes {
    pub fn new(clusters: usize, cluster_bits: u32) -> Self {
        Self { cluster_bits, is_whole: vec![false; clusters], parts: RangeSet::default(), compressed: BTreeMap::new() }
    }

    pub fn add(&mut self, range: Range<u64>) {
        let first_whole = range.start.div_ceil(1 << self.cluster_bits);
        let end_of_whole = range.end >> self.cluster_bits;
        let whole = first_whole..end_of_whole;
        if whole.is_empty() {
            self.parts.insert(range);
            return;
        }
        self.parts.insert(range.start..whole.start << self.cluster_bits);
        self.parts.insert(whole.end << self.cluster_bits..range.end);
        if let Some(flags) = self.is_whole.get_mut(whole.start as usize..whole.end as usize) {
            flags.fill(true);
        }
    }

    /// The table rounds the end up to a sector. The rest of that sector is unused unless the next cluster begins in it.
    pub fn add_compressed(&mut self, stated: Range<u64>) {
        if let Some((&start, &end)) = self.compressed.range(..stated.start).next_back()
            && stated.start < end
            && end <= stated.end
        {
            self.compressed.remove(&start);
            self.add(start..stated.start);
        }
        let end = self.compressed.entry(stated.start).or_default();
        *end = stated.end.max(*end);
    }

    fn into_ranges(mut self, image: &impl Image, header: &Header, cancel: &CancelFlag) -> Result<RangeSet, Qcow2Error> {
        let mut cluster = vec![0; header.cluster_bytes() as usize];
        for (start, end) in std::mem::take(&mut self.compressed) {
            if cancel.is_set() {
                return Err(Qcow2Error::Cancelled);
            }
            let stored = read_bytes(image, start, (end - start) as usize)?;
            let length = stored_length(header.compression, &stored, &mut cluster).unwrap_or(stored.len());
            self.add(start..start + length as u64);
        }
        let mut start = 0;
        for run in self.is_whole.chunk_by(|left, right| left == right) {
            let end = start + ((run.len() as u64) << self.cluster_bits);
            if run[0] {
                self.parts.insert(start..end);
            }
            start = end;
        }
        Ok(self.parts)
    }
}

/// The bytes that the image's header and tables refer to, and the length that its file must have.
pub fn used_ranges(file: &dyn DomainFile, cancel: &CancelFlag) -> Result<(RangeSet, u64), Qcow2Error> {
    let header = super::read_foreign_header(file)?;
    let image = FileImage::new(file)?;
    let usage = ClusterUsage::new(image.bytes(), header.cluster_bits)?.with_used_bytes();
    let usage = count_into(usage, &image, &header, cancel)?.usage;
    let end = usage.end_of_references();
    let Some(used) = usage.used_bytes else { return Ok((RangeSet::default(), end)) };
    Ok((used.into_ranges(&image, &header, cancel)?, end))
}

/// The number of clusters that have a refcount, but that no table refers to. A dirty image has no valid refcounts.
pub fn leaked_clusters(file: &dyn DomainFile, cancel: &CancelFlag) -> Result<u64, Qcow2Error> {
    let header = super::read_foreign_header(file)?;
    let image = FileImage::new(file)?;
    if header.dirty {
        return Ok(0);
    }
    let references = count_references(&image, &header, cancel)?;
    compare(&image, &header, &references.blocks, &references.usage, cancel)
}
