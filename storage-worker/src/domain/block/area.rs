//! A range of one LUN.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use sdm_host_io::copy::is_zero;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_proto::failpoint;

/// Its offset and size are aligned for direct I/O.
#[derive(Debug, Clone)]
pub struct Area {
    pub lun: Arc<dyn Lun>,
    pub offset: u64,
    pub bytes: u64,
}

impl Area {
    pub fn new(lun: &Arc<dyn Lun>, offset: u64, bytes: u64) -> Self {
        Self { lun: Arc::clone(lun), offset, bytes }
    }

    /// Reads all of it, so it must be small.
    pub fn read(&self) -> Result<Vec<u8>, StorageError> {
        let mut bytes = vec![0; self.bytes as usize];
        self.lun.read_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }

    /// Writes to its start, and fills the last block with zeros.
    pub fn write(&self, bytes: &[u8]) -> Result<(), StorageError> {
        if bytes.len() as u64 > self.bytes {
            return Err(StorageError::new("write", self.lun.path(), io::Error::other("the data exceeds its area")));
        }
        let mut padded = vec![0; bytes.len().next_multiple_of(DIRECT_ALIGNMENT)];
        padded[..bytes.len()].copy_from_slice(bytes);
        self.lun.write_at(&padded, self.offset)
    }

    pub fn zero(&self) -> Result<(), StorageError> {
        self.lun.zero(self.range())
    }

    pub fn zero_thinly(&self) -> Result<(), StorageError> {
        if failpoint::skips("plant.discard-as-zeros") {
            return self.discard().map(drop);
        }
        self.lun.zero_thinly(self.range())
    }

    pub fn discard(&self) -> Result<bool, StorageError> {
        self.lun.discard(self.range())
    }

    /// Like `zero`, for a small area on an array that may be full.
    pub fn clear(&self) -> Result<(), StorageError> {
        // Zeroing blocks that were never written would allocate them.
        if is_zero(&self.read()?) {
            return Ok(());
        }
        match self.zero() {
            // An array with snapshots needs space even to overwrite a block.
            Err(error) if error.is(StorageErrorKind::ArrayFull) => self.zero_thinly(),
            result => result,
        }
    }

    fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.bytes
    }
}
