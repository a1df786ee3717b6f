//! Stands in for a missing or removed LUN, so that the disks on the other LUNs can be used.

use super::MARK_BYTES;
use std::io;
use std::ops::Range;

use super::layout::Layout;
use super::layout::RECORD_BYTES;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunProperties;
use sdm_host_io::driver::StorageError;

pub(super) struct MissingLun {
    known: sdm_proto::block::Lun,
    /// What reads as zeros.
    tables: Vec<Range<u64>>,
    marks: Option<Range<u64>>,
}

impl MissingLun {
    /// Fails all reads and writes. The LUN may return, so nothing may be concluded from its absence.
    pub fn new(known: &sdm_proto::block::Lun) -> Self {
        Self { known: known.clone(), tables: Vec::new(), marks: None }
    }

    /// The empty owner records of a removed LUN.
    pub fn removed(table: Range<u64>) -> Self {
        let known = sdm_proto::block::Lun { path: "a removed LUN".to_owned(), wwid: String::new(), bytes: table.end };
        Self { known, tables: vec![table], marks: None }
    }

    /// Its owner records read as empty, so a scan takes the extents of its volumes from their slots. Its marks read as damaged, so
    /// complete volumes still count as disks. All other calls fail.
    pub fn for_recovery(layout: &Layout, position: usize) -> Self {
        let own = layout.segments.iter().filter(|segment| segment.records_lun() == position);
        let tables = own.map(|own| own.records_offset..own.records_offset + u64::from(own.extents) * RECORD_BYTES);
        let marks_end = layout.marks_offset + u64::from(layout.summary.mark_slots) * MARK_BYTES;
        let marks = (layout.marks_lun == position).then_some(layout.marks_offset..marks_end);
        Self { known: layout.summary.luns[position].clone(), marks, tables: tables.collect() }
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
        let is_mark = self.marks.as_ref().is_some_and(|marks| marks.contains(&offset));
        buffer.fill(if is_mark { 0xFF } else { 0 });
        let is_owner_record = self.tables.iter().any(|table| table.contains(&offset));
        if is_mark || is_owner_record { Ok(()) } else { self.fail("read") }
    }

    fn write_at(&self, _bytes: &[u8], _offset: u64) -> Result<(), StorageError> {
        self.fail("write")
    }

    fn zero(&self, range: Range<u64>) -> Result<(), StorageError> {
        let is_zero = self.tables.iter().any(|table| table.contains(&range.start));
        if is_zero { Ok(()) } else { self.fail("write") }
    }

    fn discard(&self, _range: Range<u64>) -> Result<bool, StorageError> {
        self.fail("discard")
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
