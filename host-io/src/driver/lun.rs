//! A LUN: a block device, or a plain file that stands in for one.
//!
//! Other hosts write it too, so all I/O bypasses the page cache. Offsets and lengths are multiples of
//! [`DIRECT_ALIGNMENT`]. A write is durable only after a flush. Calls may block indefinitely.

use std::io;
use std::ops::Range;

use super::DIRECT_ALIGNMENT;
use super::StorageError;

/// The first bytes of the label that ties a LUN to its block domain, and where they are.
pub const LABEL_KIND: &[u8; 8] = b"SDM_LUN\0";
pub const LABEL_OFFSET: usize = 2048;

/// Whether a device or a file that begins with these bytes is a LUN of a block domain.
pub fn has_label(start: &[u8]) -> bool {
    start.get(LABEL_OFFSET..).is_some_and(|label| label.starts_with(LABEL_KIND))
}

/// An open LUN, used by several threads at once, by position.
pub trait Lun: Send + Sync {
    fn path(&self) -> &str;

    /// Its size when it was opened, rounded down to the alignment.
    fn bytes(&self) -> u64;

    /// What distinguishes it from its clones, the same on every host and through every path. Empty if it has none.
    fn wwid(&self) -> &str;

    /// How many threads the copy engine may use on it: 1 keeps everything on the calling thread.
    fn io_threads(&self) -> usize;

    /// Fills the buffer. A short read is an error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError>;

    /// Writes all of `bytes`. Never extends a plain file.
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError>;

    /// Makes a range read as zeros. A thin array allocates the range, so a later write there needs no space.
    fn zero(&self, range: Range<u64>) -> Result<(), StorageError>;

    /// Like `zero`, but unmaps the range if the device guarantees that it then reads as zeros.
    fn zero_thinly(&self, range: Range<u64>) -> Result<(), StorageError> {
        self.zero(range)
    }

    /// Returns a range to a thin array. It may read as anything afterwards. Returns false if the LUN cannot discard.
    fn discard(&self, range: Range<u64>) -> Result<bool, StorageError>;

    /// Makes all completed writes durable.
    fn flush(&self) -> Result<(), StorageError>;

    fn properties(&self) -> Result<LunProperties, StorageError>;

    /// Keeps this host from mounting the LUN or building a device on it, until the result is dropped.
    ///
    /// # Errors
    /// `InUse`, with the user, if this host uses the LUN.
    fn claim(&self) -> Result<Box<dyn Send + Sync>, StorageError>;

    /// The first range of a plain file at or after `offset` that was ever written. A device has no such map.
    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError>;

    /// The name of the file system, partition table or other format on it, if the host knows one.
    fn signature(&self) -> Option<String> {
        None
    }
}

impl std::fmt::Debug for dyn Lun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.path())
    }
}

/// What a LUN is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LunAccess {
    Read,
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LunProperties {
    /// False for a plain file.
    pub is_device: bool,
    pub is_read_only: bool,
    /// Whether it announces discards. It may still turn out not to support them.
    pub can_discard: bool,
    /// The logical sector size.
    pub sector_bytes: u32,
}

/// Fails unless the range is aligned and within the LUN.
pub fn check_lun_range(lun: &dyn Lun, operation: &'static str, offset: u64, bytes: u64) -> Result<(), StorageError> {
    let is_aligned = (offset | bytes).is_multiple_of(DIRECT_ALIGNMENT as u64);
    if is_aligned && offset.checked_add(bytes).is_some_and(|end| end <= lun.bytes()) {
        return Ok(());
    }
    let why = if is_aligned { "beyond the end of the LUN" } else { "not aligned" };
    Err(StorageError::new(operation, lun.path(), io::Error::other(format!("{bytes} bytes at {offset} are {why}"))))
}
