//! A range of one LUN.

use std::io;
use std::sync::Arc;

use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::Lun;
use crate::driver::StorageError;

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
        self.lun.zero(self.offset..self.offset + self.bytes)
    }
}
