//! Guest writes to a qcow2 image, in QEMU's order: an allocated cluster is overwritten, and a new cluster is appended
//! to the file before the tables refer to it.

use super::image::Layer;
use super::image::OFFSET;
use super::image::ZEROS;
use super::image::entries;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;

/// The L1 and L2 flag of a cluster whose refcount is exactly 1.
const COPIED: u64 = 1 << 63;

#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// The content of the disk is unknown afterwards.
    #[error("the storage is full")]
    NoRoom,
    /// The volume is missing or is not a writable image.
    #[error("{0}")]
    Broken(String),
}

impl From<String> for GuestError {
    fn from(why: String) -> Self {
        Self::Broken(why)
    }
}

impl From<GuestError> for String {
    fn from(error: GuestError) -> Self {
        error.to_string()
    }
}

impl From<StorageError> for GuestError {
    fn from(error: StorageError) -> Self {
        if error.is(StorageErrorKind::NoSpace) { Self::NoRoom } else { Self::Broken(error.to_string()) }
    }
}

impl Layer<'_> {
    pub fn put(&mut self, number: usize, bytes: &[u8]) -> Result<(), GuestError> {
        let in_table = self.cluster / 8;
        let (slot, place) = (number / in_table, number % in_table);
        let table = match self.tables.get(slot).ok_or_else(|| "a cluster beyond the L1 table".to_owned())? & OFFSET {
            0 => {
                let made = self.take(&[])?;
                self.file.write(&(made | COPIED).to_be_bytes(), self.tables_at + slot as u64 * 8)?;
                self.tables[slot] = made | COPIED;
                made
            }
            known => known,
        };
        let entry_at = table + place as u64 * 8;
        match entries(self.file, entry_at, 1)?[0] {
            entry if entry & OFFSET != 0 && entry & ZEROS == 0 => self.file.write(bytes, entry & OFFSET),
            _ => {
                let made = self.take(bytes)?;
                self.file.write(&(made | COPIED).to_be_bytes(), entry_at)
            }
        }
    }

    /// The end of the last cluster that has a refcount. It reads those of the first 2,048 clusters.
    pub fn counted_end(&self) -> Result<u64, GuestError> {
        let mut counts = [0; 4096];
        self.file.read(&mut counts, entries(self.file, self.refcounts_at, 1)?[0] & OFFSET)?;
        Ok(counts.iter().rposition(|byte| *byte != 0).map_or(0, |at| (at / 2 + 1) * self.cluster) as u64)
    }

    /// Appends a cluster with these bytes, padded with zeros, and returns its offset.
    fn take(&self, bytes: &[u8]) -> Result<u64, GuestError> {
        let cluster = self.cluster as u64;
        let made = self.file.end()?.next_multiple_of(cluster);
        // These images are small, so all 16-bit refcounts fit in the first block.
        let counted_at = made / cluster * 2;
        if counted_at >= cluster {
            return Err(GuestError::Broken("an image with more than one block of refcounts".to_owned()));
        }
        let block = entries(self.file, self.refcounts_at, 1)?[0] & OFFSET;
        let mut whole = vec![0; self.cluster];
        whole[..bytes.len()].copy_from_slice(bytes);
        self.file.write(&whole, made)?;
        self.file.write(&1_u16.to_be_bytes(), block + counted_at)?;
        Ok(made)
    }
}
