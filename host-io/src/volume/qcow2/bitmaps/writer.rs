//! Replaces an image's dirty bitmaps, one cluster of bits at a time.
//!
//! ```text
//!  bits, tables and directory after the last cluster in use, and their refcounts ──► sync
//!  the header's first sector, which names the new directory                      ──► sync
//!  refcounts of the old bitmaps                                                  ──► sync
//! ```
//! A power failure leaves the old bitmaps or the new ones, and at worst leaks the clusters of the others.

use std::ops::Range;

use super::directory;
use super::set::BitSource;
use super::set::BitmapSet;
use super::set::PlannedBitmap;
use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::u64_at;
use crate::volume::qcow2::check::count_layer;
use crate::volume::qcow2::extensions::BitmapsExtension;
use crate::volume::qcow2::image::read_bytes;
use crate::volume::qcow2::in_place::rebase::check_replace_header;
use crate::volume::qcow2::in_place::rebase::replace_header;
use crate::volume::qcow2::in_place::refcount_growth::RefcountGrowth;

/// QEMU's limit for the bits of one bitmap.
const BITS_BYTES_MAX: u64 = 512 << 20;

impl BitmapSet<'_> {
    /// Makes these the bitmaps of `file`, durably. An empty set changes nothing. The file may be one of the sources,
    /// and no other process may use it.
    pub fn store(&self, file: &dyn DomainFile, backing: Backing<'_>, cancel: &CancelFlag) -> Result<(), Qcow2Error> {
        if self.is_empty() {
            return Ok(());
        }
        let (mut old, _, usage) = count_layer(&FileImage::new(file)?, backing, cancel)?;
        let virtual_bytes = old.virtual_bytes;
        let bitmaps = Some(self.append(file, &mut old, usage.end_of_used(), virtual_bytes, cancel)?);
        file.sync()?;
        let new = Header { bitmaps, ..old.clone() };
        replace_header(file, &old, &new)?;
        file.sync()?;
        free_bitmaps(file, &old, &new)?;
        Ok(file.sync()?)
    }

    /// Writes the bitmaps for a disk of `virtual_bytes` from cluster `first` on. Nothing refers to them yet. `header`
    /// follows the refcount table if that has to move.
    pub(in crate::volume::qcow2) fn append(
        &self,
        file: &dyn DomainFile,
        header: &mut Header,
        first: u64,
        virtual_bytes: u64,
        cancel: &CancelFlag,
    ) -> Result<BitmapsExtension, Qcow2Error> {
        check_replace_header(file, header)?;
        let cluster_bytes = header.cluster_bytes();
        // A first pass only counts, because refcounts are reserved once and empty clusters are not stored.
        let mut clusters = 0;
        self.encode(cluster_bytes, virtual_bytes, cancel, &mut |bytes| {
            clusters += (bytes.len() as u64).div_ceil(cluster_bytes);
            Ok(0)
        })?;
        let mut refcounts = RefcountGrowth::of(file, header.clone())?;
        let start = refcounts.make(file, first, clusters)?;
        let mut next = start;
        let extension = self.encode(cluster_bytes, virtual_bytes, cancel, &mut |mut bytes| {
            let offset = next * cluster_bytes;
            let length = (bytes.len() as u64).next_multiple_of(cluster_bytes);
            next += length / cluster_bytes;
            if next > refcounts.end() {
                return Err(Qcow2Error::ChangedMeanwhile);
            }
            bytes.resize(index(length), 0);
            file.write_at(&bytes, offset)?;
            Ok(offset)
        })?;
        refcounts.set(file, start..next, 1)?;
        header.clone_from(refcounts.header());
        Ok(extension)
    }

    /// Passes each structure to `put`, which returns its offset in the file.
    fn encode(
        &self,
        cluster_bytes: u64,
        virtual_bytes: u64,
        cancel: &CancelFlag,
        put: &mut dyn FnMut(Vec<u8>) -> Result<u64, Qcow2Error>,
    ) -> Result<BitmapsExtension, Qcow2Error> {
        let mut directory = Vec::new();
        for bitmap in &self.planned {
            let covers = (cluster_bytes * 8) << bitmap.granularity_bits;
            let entries = virtual_bytes.div_ceil(covers);
            if entries * cluster_bytes > BITS_BYTES_MAX {
                return Err(Qcow2Error::WouldBeLost {
                    what: format!("a dirty bitmap too fine for a disk of {virtual_bytes} bytes"),
                    hint: "remove it with `qemu-img bitmap --remove FILE NAME` if no backup needs it",
                });
            }
            let mut table = Vec::new();
            for start in (0..entries).map(|entry| entry * covers) {
                if cancel.is_set() {
                    return Err(Qcow2Error::Cancelled);
                }
                let bits = united_bits(bitmap, start..virtual_bytes.min(start + covers))?;
                table.extend(if bits.is_empty() { 0 } else { put(bits)? }.to_be_bytes());
            }
            let enabled = if bitmap.is_enabled { directory::ENABLED } else { 0 };
            let in_use = if bitmap.is_consistent { 0 } else { directory::IN_USE };
            directory.extend(put(table)?.to_be_bytes());
            directory.extend(u32::try_from(entries).unwrap_or(u32::MAX).to_be_bytes());
            directory.extend((enabled | in_use).to_be_bytes());
            directory.extend([directory::DIRTY_TRACKING, bitmap.granularity_bits]);
            directory.extend(u16::try_from(bitmap.name.len()).unwrap_or(u16::MAX).to_be_bytes());
            directory.extend([0; 4]); // no extra data
            directory.extend(&bitmap.name);
            directory.resize(directory.len().next_multiple_of(8), 0);
        }
        let count = u32::try_from(self.planned.len()).unwrap_or(u32::MAX);
        let directory_bytes = directory.len() as u64;
        directory::require_limits(count, directory_bytes)?;
        Ok(BitmapsExtension { count, directory_bytes, directory_offset: put(directory)? })
    }
}

/// Frees the clusters of the bitmaps that `old` named. `new` is the header on the storage.
pub(in crate::volume::qcow2) fn free_bitmaps(
    file: &dyn DomainFile,
    old: &Header,
    new: &Header,
) -> Result<(), Qcow2Error> {
    let refcounts = RefcountGrowth::of(file, new.clone())?;
    let cluster_bytes = new.cluster_bytes();
    directory::each_structure(&FileImage::new(file)?, old, &mut |_, offset, length| {
        refcounts.set(file, offset / cluster_bytes..(offset + length).div_ceil(cluster_bytes), 0)
    })
}

fn index(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// A bitmap's bits for a range of guest addresses, up to the last byte that is not zero.
fn united_bits(bitmap: &PlannedBitmap<'_>, guest: Range<u64>) -> Result<Vec<u8>, Qcow2Error> {
    let mut bits = Vec::new();
    let grain = 1_u64 << bitmap.granularity_bits;
    for source in &bitmap.sources {
        let end = guest.end.min(source.header.virtual_bytes);
        if end <= guest.start {
            continue;
        }
        each_dirty_range(source, guest.start..end, |dirty| {
            let from = dirty.start.saturating_sub(guest.start) / grain;
            let to = (dirty.end.min(end) - guest.start).div_ceil(grain);
            bits.resize(bits.len().max(index(to.div_ceil(8))), 0_u8);
            for bit in from..to {
                if let Some(byte) = bits.get_mut(index(bit / 8)) {
                    *byte |= 1 << (bit % 8);
                }
            }
        })?;
    }
    Ok(bits)
}

/// Reports the dirty ranges that overlap a range of guest addresses.
fn each_dirty_range(
    source: &BitSource<'_>,
    guest: Range<u64>,
    mut each: impl FnMut(Range<u64>),
) -> Result<(), Qcow2Error> {
    let image = FileImage::new(source.file)?;
    let grain = 1_u64 << source.granularity_bits;
    let per_cluster = source.header.cluster_bytes() * 8;
    let mut from = guest.start / grain;
    let end = guest.end.div_ceil(grain);
    while from < end {
        let to = end.min((from / per_cluster + 1) * per_cluster);
        let entry = u64_at(&read_bytes(&image, source.table_offset + from / per_cluster * 8, 8)?, 0).unwrap_or(0);
        if entry == directory::ALL_ONES {
            each(from * grain..to * grain);
        } else if entry != 0 {
            let offset = (entry & directory::OFFSET_MASK) + from % per_cluster / 8;
            let bytes = read_bytes(&image, offset, index(to.div_ceil(8) - from / 8))?;
            for (number, byte) in (from / 8..).zip(bytes).filter(|(_, byte)| *byte != 0) {
                let bits = from.max(number * 8)..to.min(number * 8 + 8);
                for bit in bits.filter(|bit| byte >> (bit % 8) & 1 == 1) {
                    each(bit * grain..(bit + 1) * grain);
                }
            }
        }
        from = to;
    }
    Ok(())
}
