//! Maps an image's guest addresses to file offsets, holding a bounded part of its tables in memory.
//!
//! The image must have passed the full check and must not change meanwhile; only then is every offset valid.

use super::Header;
use super::Qcow2Error;
use super::be::u64_at;
use super::image::Image;
use super::image::read_bytes;
use super::table_cache::TableCache;
use super::tables::ALL_ZERO;
use super::tables::COMPRESSED;
use super::tables::OFFSET_MASK;
use super::tables::compressed_place;

/// The part of a table that is read at once. It covers a full table of a typical image.
const WINDOW_BYTES: u64 = 64 * 1024;

/// Subclusters of a cluster with extended L2 entries.
const SUBCLUSTERS: u64 = 32;

/// The mapping of a range of guest addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapped {
    /// The backing file shows through.
    Unallocated,
    /// Zeros that hide the backing file.
    Zero,
    /// The file's bytes from this offset on.
    Data {
        /// The offset in the file, not in the guest's address space.
        offset: u64,
    },
    /// A part of a compressed cluster.
    Compressed {
        /// Where its compressed bytes begin.
        host: u64,
        /// An upper bound for the compressed size, which is stored in sectors.
        stored: u64,
        /// The range's offset in the decompressed cluster.
        within: u64,
    },
}

impl Mapped {
    /// The mapping `bytes` further into the same run.
    #[must_use]
    pub fn advanced(self, bytes: u64) -> Self {
        match self {
            Self::Unallocated | Self::Zero => self,
            Self::Data { offset } => Self::Data { offset: offset + bytes },
            Self::Compressed { host, stored, within } => Self::Compressed { host, stored, within: within + bytes },
        }
    }

    /// Does `next`, `length` bytes later, continue where this one ends?
    fn is_continued_by(self, next: Self, length: u64) -> bool {
        match (self, next) {
            (Self::Unallocated, Self::Unallocated) | (Self::Zero, Self::Zero) => true,
            (Self::Data { offset }, Self::Data { offset: next }) => offset.checked_add(length) == Some(next),
            _ => false,
        }
    }
}

/// A part of the L1 table, held in memory.
#[derive(Debug, Default)]
struct L1Window {
    start: Option<u64>,
    bytes: Vec<u8>,
}

impl L1Window {
    /// Where the L2 table of an L1 entry is; 0: there is none.
    fn l2_table<I: Image + ?Sized>(&mut self, image: &I, header: &Header, index: u64) -> Result<u64, Qcow2Error> {
        let start = index * 8 - index * 8 % WINDOW_BYTES;
        if self.start != Some(start) {
            let bytes = WINDOW_BYTES.min((u64::from(header.l1_entries) * 8).saturating_sub(start));
            self.bytes = read_bytes(image, header.l1_offset.saturating_add(start), bytes as usize)?;
            self.start = Some(start);
        }
        Ok(number_at(&self.bytes, index * 8 - start)? & OFFSET_MASK)
    }
}

fn number_at(window: &[u8], at: u64) -> Result<u64, Qcow2Error> {
    u64_at(window, at as usize).ok_or_else(|| Qcow2Error::Invalid("a table is shorter than its entries".to_owned()))
}

/// Walks an image's tables.
#[derive(Debug)]
pub struct Map {
    header: Header,
    l1: L1Window,
    l2: TableCache,
}

impl Map {
    #[must_use]
    pub fn new(header: Header) -> Self {
        let window_bytes = header.cluster_bytes().min(WINDOW_BYTES);
        let windows = u64::from(header.l1_entries) * (header.cluster_bytes() / window_bytes);
        Self { header, l1: L1Window::default(), l2: TableCache::new(window_bytes as usize, windows) }
    }

    /// Sets the memory for L2 tables.
    pub fn limit_cache(&mut self, bytes: usize) {
        self.l2.limit_to(bytes);
    }

    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the mapping at `offset` and its length, up to `limit` bytes. The range must be within the virtual size.
    ///
    /// # Errors
    /// The storage fails, or a table contradicts the earlier check.
    pub fn run_at<I: Image + ?Sized>(
        &mut self,
        image: &I,
        offset: u64,
        limit: u64,
    ) -> Result<(Mapped, u64), Qcow2Error> {
        let covers = self.header.l2_covers();
        let mut index = offset / covers;
        let table = self.l1.l2_table(image, &self.header, index)?;
        if table == 0 {
            let end = offset.saturating_add(limit);
            while (index + 1).saturating_mul(covers) < end && self.l1.l2_table(image, &self.header, index + 1)? == 0 {
                index += 1;
            }
            return Ok((Mapped::Unallocated, ((index + 1).saturating_mul(covers) - offset).min(limit)));
        }
        let limit = limit.min(covers - offset % covers);
        let (first, mut length) = self.chunk_at(image, table, offset)?;
        while length < limit {
            let (next, more) = self.chunk_at(image, table, offset + length)?;
            if !first.is_continued_by(next, length) {
                break;
            }
            length += more;
        }
        Ok((first, length.min(limit)))
    }

    /// The L2 entry of a guest address, whose table is at `table`. The second half is 0 without subclusters.
    fn entry<I: Image + ?Sized>(&mut self, image: &I, table: u64, guest: u64) -> Result<(u64, u64), Qcow2Error> {
        let Self { header, l1, l2 } = self;
        // The position of the entry, if all L2 tables followed each other.
        let position = (guest >> header.cluster_bits) * header.l2_entry_bytes();
        let window_bits = header.cluster_bits.min(WINDOW_BYTES.ilog2());
        let number = position >> window_bits;
        let within_table = |number: u64| (number << window_bits) & (header.cluster_bytes() - 1);
        let locate = |number: u64| {
            let table = l1.l2_table(image, header, (number << window_bits) >> header.cluster_bits)?;
            Ok((table != 0).then(|| table + within_table(number)))
        };
        let window = l2.window(image, number, table + within_table(number), locate)?;
        let at = position - (number << window_bits);
        let subclusters = if header.extended_l2 { number_at(window, at + 8)? } else { 0 };
        Ok((number_at(window, at)?, subclusters))
    }

    /// The mapping at a guest address, up to the end of its cluster or subcluster.
    fn chunk_at<I: Image + ?Sized>(&mut self, image: &I, table: u64, guest: u64) -> Result<(Mapped, u64), Qcow2Error> {
        let cluster_bytes = self.header.cluster_bytes();
        let within = guest % cluster_bytes;
        let (entry, bits) = self.entry(image, table, guest)?;
        let left = cluster_bytes - within;
        if entry & COMPRESSED != 0 {
            let (host, stored) = compressed_place(entry, self.header.cluster_bits);
            return Ok((Mapped::Compressed { host, stored, within }, left));
        }
        let host = entry & OFFSET_MASK;
        let data = Mapped::Data { offset: host + within };
        if !self.header.extended_l2 {
            let is_zero = self.header.version == 3 && entry & ALL_ZERO != 0;
            let mapped = match host {
                _ if is_zero => Mapped::Zero,
                0 => Mapped::Unallocated,
                _ => data,
            };
            return Ok((mapped, left));
        }
        let subcluster_bytes = cluster_bytes / SUBCLUSTERS;
        let number = within / subcluster_bytes;
        let mapped = match (bits >> number & 1, bits >> (number + SUBCLUSTERS) & 1) {
            (_, 1) => Mapped::Zero,
            (1, _) => data,
            _ => Mapped::Unallocated,
        };
        Ok((mapped, subcluster_bytes - within % subcluster_bytes))
    }
}
