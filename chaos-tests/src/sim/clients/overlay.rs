//! A guest's writes into a qcow2 image, as QEMU does them: what the image has is overwritten, what it has not gets a new
//! cluster at the end of the file, and only then its place in the tables.

use super::image::Layer;
use super::image::OFFSET;
use super::image::ZEROS;
use super::image::entries;
use sdm_storage_worker::driver::DomainFile;
use sdm_storage_worker::driver::StorageError;
use sdm_storage_worker::driver::StorageErrorKind;

/// In an entry of the L1 or an L2 table: nobody else uses what lies there.
const COPIED: u64 = 1 << 63;

/// Why something was not written.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// Anything may be there.
    #[error("the storage has no room")]
    NoRoom,
    /// The volume is not there, or is no image that can be written.
    #[error("{0}")]
    Broken(String),
}

impl From<String> for GuestError {
    fn from(why: String) -> Self {
        Self::Broken(why)
    }
}

impl From<StorageError> for GuestError {
    fn from(error: StorageError) -> Self {
        if error.is(StorageErrorKind::NoSpace) { Self::NoRoom } else { Self::Broken(error.to_string()) }
    }
}

impl Layer<'_> {
    /// Has the cluster of this number hold these bytes.
    ///
    /// # Errors
    /// The storage's, and an image that has no room for it.
    pub fn put(&mut self, number: usize, bytes: &[u8]) -> Result<(), GuestError> {
        let in_table = self.cluster / 8;
        let (slot, place) = (number / in_table, number % in_table);
        let table = match self.tables.get(slot).ok_or_else(|| "a cluster beyond the first table".to_owned())? & OFFSET {
            0 => {
                let made = self.take(&[])?;
                self.file.write_at(&(made | COPIED).to_be_bytes(), self.tables_at + slot as u64 * 8)?;
                self.tables[slot] = made | COPIED;
                made
            }
            known => known,
        };
        let entry_at = table + place as u64 * 8;
        match entries(self.file, entry_at, 1)?[0] {
            entry if entry & OFFSET != 0 && entry & ZEROS == 0 => Ok(self.file.write_at(bytes, entry & OFFSET)?),
            _ => {
                let made = self.take(bytes)?;
                Ok(self.file.write_at(&(made | COPIED).to_be_bytes(), entry_at)?)
            }
        }
    }

    /// A cluster at the end of the file that begins with these bytes; the rest of it is zeros.
    fn take(&self, bytes: &[u8]) -> Result<u64, GuestError> {
        let cluster = self.cluster as u64;
        let made = self.file.stat()?.bytes.next_multiple_of(cluster);
        // Refcounts of 16 bits, all in the first block: images here are small.
        let counted_at = made / cluster * 2;
        if counted_at >= cluster {
            return Err(GuestError::Broken("an image with more than one block of refcounts".to_owned()));
        }
        let block = entries(self.file, self.refcounts_at, 1)?[0] & OFFSET;
        let mut whole = vec![0; self.cluster];
        whole[..bytes.len()].copy_from_slice(bytes);
        self.file.write_at(&whole, made)?;
        self.file.write_at(&1_u16.to_be_bytes(), block + counted_at)?;
        Ok(made)
    }
}
