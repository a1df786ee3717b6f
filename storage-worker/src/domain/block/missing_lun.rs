//! Stands in for a lost LUN during a recovery, so that the disks on the other LUNs can be read.

use std::io;
use std::ops::Range;

use super::layout::Layout;
use super::layout::RECORD_BYTES;
use crate::driver::Lun;
use crate::driver::LunProperties;
use crate::driver::StorageError;

/// Its owner records read as empty, so a scan takes the extents of its volumes from their slots. All other calls fail.
pub(super) struct MissingLun {
    known: sdm_proto::block::Lun,
    tables: Vec<Range<u64>>,
}

impl MissingLun {
    pub fn new(layout: &Layout, position: usize) -> Self {
        let own = layout.segments.iter().filter(|segment| segment.records_lun() == position);
        let tables = own.map(|own| own.records_offset..own.records_offset + u64::from(own.extents) * RECORD_BYTES);
        Self { known: layout.summary.luns[position].clone(), tables: tables.collect() }
    }

    fn fail<T>(&self, operation: &'static str) -> Result<T, StorageError> {
        Err(StorageError::new(operation, self.path(), io::Error::other("this LUN of the domain is missing")))
    }
}

impl Lun for MissingLun {
    fn path(&self) -> &str {
        &self.known.path
    }

    fn bytes(&self) -> u64 {
        self.known.bytes
    }

    fn wwid(&self) -> &str {
        &self.known.wwid
    }

    fn io_threads(&self) -> usize {
        1
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        buffer.fill(0);
        if self.tables.iter().any(|table| table.contains(&offset)) { Ok(()) } else { self.fail("read") }
    }

    fn write_at(&self, _bytes: &[u8], _offset: u64) -> Result<(), StorageError> {
        self.fail("write")
    }

    fn zero(&self, _range: Range<u64>) -> Result<(), StorageError> {
        self.fail("write")
    }

    fn flush(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn properties(&self) -> Result<LunProperties, StorageError> {
        self.fail("stat")
    }

    fn claim(&self) -> Result<Box<dyn Send + Sync>, StorageError> {
        self.fail("open")
    }

    fn next_data(&self, _offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        self.fail("read")
    }
}
