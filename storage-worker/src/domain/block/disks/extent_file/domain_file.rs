//! The interface through which orders use a volume, whatever the kind of its domain.

use super::ExtentFile;
use crate::domain::DomainError;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::StorageError;
use std::ops::Range;
use std::sync::PoisonError;

impl DomainFile for ExtentFile {
    fn entry(&self) -> &str {
        &self.entry
    }

    fn io_threads(&self) -> usize {
        self.luns.io_threads()
    }

    fn stat(&self) -> Result<EntryStat, StorageError> {
        let state = self.state()?;
        Ok(EntryStat {
            kind: EntryKind::File,
            bytes: state.next_record.bytes,
            // The cluster frees the extents beyond this, so it must cover each extent that has an owner record.
            allocated_bytes: self.luns.layout().bytes_of(state.owner_records_end),
            // A LUN has no links and no times. The users and the count of changes stand in for them.
            links: self.users.into(),
            modified: state.next_record.changes,
            ownership: Default::default(),
        })
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.read(buffer, offset).map_err(|error| error.into_storage("read", &self.entry))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        self.write(bytes, offset).map_err(|error| error.into_storage("write", &self.entry))
    }

    fn extend_to(&self, bytes: u64) -> Result<(), StorageError> {
        // Like a write, this shares `io`. Beginning a change that ends at `bytes` extends the file.
        let _io = self.io.read().unwrap_or_else(PoisonError::into_inner);
        self.begin_change(bytes).map(drop).map_err(|error| error.into_storage("truncate", &self.entry))
    }

    /// Every byte below the length has its extent.
    fn allocate(&self, _range: Range<u64>) -> Result<(), StorageError> {
        Ok(())
    }

    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError> {
        self.extend_to(range.end).map(|()| true)
    }

    fn clone_from(&self, _source: &dyn DomainFile, _from: u64, _length: u64, _to: u64) -> Result<bool, StorageError> {
        Ok(false)
    }

    fn begin_sync(&self) {}

    fn sync(&self) -> Result<(), StorageError> {
        // Callers recognize a failed sync by its operation.
        let failed = |error: DomainError| StorageError { operation: "fsync", ..error.into_storage("", &self.entry) };
        self.make_durable().map_err(failed)
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        let state = self.state()?;
        Ok(state.initialized.first_in(offset..state.next_record.bytes))
    }

    /// The ranges that `next_data` skips read as zeros, but they have their extents.
    fn has_holes(&self) -> bool {
        false
    }

    fn probe_block_bytes(&self) -> Result<Option<u32>, StorageError> {
        Ok(Some(self.luns.geometry().sector_bytes()))
    }

    // QEMU's image locks do not reach across hosts on a LUN. The cluster's locks and the leases exclude other users.

    fn lock_against_writers(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn lock_as_writer(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn require_unused(&self, _users: ImageUsers) -> Result<(), StorageError> {
        Ok(())
    }
}
