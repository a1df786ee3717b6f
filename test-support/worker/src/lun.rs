//! A LUN in a simulated file, so that the storage's crashes and faults apply to it.

use std::ops::Range;

use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunProperties;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::check_lun_range;

use crate::SimulatedFile;
use crate::tree::PAGE_BYTES;

/// What discarded blocks read as. It is not zero, because no array promises that.
pub const DISCARDED: u8 = 0xa5;

#[derive(Debug)]
pub(crate) struct SimulatedLun {
    file: SimulatedFile,
    bytes: u64,
    wwid: String,
}

impl SimulatedLun {
    pub fn new(file: SimulatedFile, bytes: u64) -> Self {
        Self { wwid: format!("file-{}", file.inode()), file, bytes: bytes - bytes % PAGE_BYTES as u64 }
    }
}

impl Lun for SimulatedLun {
    fn path(&self) -> &str {
        self.file.entry()
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn wwid(&self) -> &str {
        &self.wwid
    }

    fn io_threads(&self) -> usize {
        1
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        check_lun_range(self, "read", offset, buffer.len() as u64)?;
        let end = offset + buffer.len() as u64;
        self.file.call_within("read", end, |tree, node| Ok(tree.content(node)?.read(buffer, offset))).map(|_| ())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        check_lun_range(self, "write", offset, bytes.len() as u64)?;
        self.file.call_within("write", offset + bytes.len() as u64, |tree, node| tree.write(node, bytes, offset))
    }

    fn zero(&self, range: Range<u64>) -> Result<(), StorageError> {
        check_lun_range(self, "write", range.start, range.end.saturating_sub(range.start))?;
        self.file.call_within("write", range.end, |tree, node| tree.zero(node, range))
    }

    fn discard(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.write_at(&vec![DISCARDED; (range.end - range.start) as usize], range.start)?;
        Ok(true)
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.file.sync()
    }

    fn properties(&self) -> Result<LunProperties, StorageError> {
        Ok(LunProperties { is_device: false, is_read_only: false, can_discard: true, sector_bytes: 512 })
    }

    fn claim(&self) -> Result<Box<dyn Send + Sync>, StorageError> {
        self.file.lock_as_writer()?;
        Ok(Box::new(()))
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        self.file.next_data(offset)
    }
}
