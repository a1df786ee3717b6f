//! The sources that an image is read from: a file, the head of a stream, or a slice.

use crate::copy::QueueDepth;
use crate::copy::run_together;
use crate::driver::DomainFile;
use crate::driver::StorageError;

use super::Qcow2Error;
use super::be::table_entries;

/// Entries of a table are read in blocks of this many bytes.
const BLOCK_BYTES: usize = 64 * 1024;

/// The tables that are read or written at once. With the usual clusters they are half the bytes of a copy's least depth.
pub(super) const TABLE_READS_MAX: usize = 32;

/// Gets the position of a table in its list, and its bytes.
pub type TakeTable<'t> = dyn FnMut(usize, Vec<u8>) -> Result<(), Qcow2Error> + 't;

/// How many tables of this size a file gets at once.
pub(super) fn table_depth(file: &dyn DomainFile, table_bytes: usize) -> QueueDepth {
    let depth = (TABLE_READS_MAX * BLOCK_BYTES / table_bytes).clamp(2, TABLE_READS_MAX);
    QueueDepth::fixed(if file.io_threads() > 1 { depth } else { 1 })
}

/// A file's bytes, by position.
pub trait Image {
    fn bytes(&self) -> u64;

    /// Fills the buffer; what is past the file's end reads as zeros (callers check ranges first).
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError>;

    /// Reads tables of `length` bytes, and passes them to `take` in order.
    fn read_tables(&self, offsets: &[u64], length: usize, take: &mut TakeTable<'_>) -> Result<(), Qcow2Error> {
        for (index, offset) in offsets.iter().enumerate() {
            take(index, read_bytes(self, *offset, length)?)?;
        }
        Ok(())
    }
}

/// A domain's file as an image.
#[derive(Debug)]
pub struct FileImage<'f> {
    file: &'f dyn DomainFile,
    bytes: u64,
}

impl<'f> FileImage<'f> {
    /// Asks for the file's size once.
    pub fn new(file: &'f dyn DomainFile) -> Result<Self, StorageError> {
        Ok(Self { file, bytes: file.stat()?.bytes })
    }

    pub fn of_size(file: &'f dyn DomainFile, bytes: u64) -> Self {
        Self { file, bytes }
    }
}

impl Image for FileImage<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        let read = self.file.read_at(buffer, offset)?;
        buffer.get_mut(read..).unwrap_or_default().fill(0);
        Ok(())
    }

    fn read_tables(&self, offsets: &[u64], length: usize, take: &mut TakeTable<'_>) -> Result<(), Qcow2Error> {
        let read = |(index, offset): (usize, &u64)| (index, read_bytes(self, *offset, length));
        let tables = offsets.iter().enumerate();
        run_together(table_depth(self.file, length), tables, read, |(index, bytes)| take(index, bytes?))
    }
}

/// An image of which only the first bytes have arrived. The rest reads as zeros.
#[derive(Debug)]
pub struct HeadImage<'h> {
    head: &'h [u8],
    bytes: u64,
}

impl<'h> HeadImage<'h> {
    /// The head of a file that will have this size.
    #[must_use]
    pub fn new(head: &'h [u8], bytes: u64) -> Self {
        Self { head, bytes }
    }
}

impl Image for HeadImage<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.head.read(buffer, offset)
    }
}

/// An image whose first bytes were read in one call. What they hold then needs no further waits.
pub(super) struct CachedHead<'i, I: ?Sized> {
    image: &'i I,
    head: Vec<u8>,
}

impl<'i, I: Image + ?Sized> CachedHead<'i, I> {
    /// The default size of a cluster. A header is within the first cluster.
    const HEADER_BYTES: usize = 64 << 10;

    /// `qemu-img create` and sdm put the refcount table, its first block and the L1 table right after the header.
    const FIRST_TABLES_BYTES: usize = 4 * Self::HEADER_BYTES;

    pub fn of_header(image: &'i I) -> Result<Self, Qcow2Error> {
        Ok(Self { image, head: read_bytes(image, 0, Self::HEADER_BYTES)? })
    }

    pub fn of_first_tables(image: &'i I) -> Result<Self, Qcow2Error> {
        Ok(Self { image, head: read_bytes(image, 0, Self::FIRST_TABLES_BYTES)? })
    }

    fn holds(&self, offset: u64, length: usize) -> bool {
        offset.saturating_add(length as u64) <= self.head.bytes()
    }
}

impl<I: Image + ?Sized> Image for CachedHead<'_, I> {
    fn bytes(&self) -> u64 {
        self.image.bytes()
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        if self.holds(offset, buffer.len()) { self.head.read(buffer, offset) } else { self.image.read(buffer, offset) }
    }

    fn read_tables(&self, offsets: &[u64], length: usize, take: &mut TakeTable<'_>) -> Result<(), Qcow2Error> {
        if offsets.iter().all(|offset| self.holds(*offset, length)) {
            return self.head.read_tables(offsets, length, take);
        }
        self.image.read_tables(offsets, length, take)
    }
}

impl Image for [u8] {
    fn bytes(&self) -> u64 {
        self.len() as u64
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        let from = usize::try_from(offset).ok().and_then(|start| self.get(start..)).unwrap_or_default();
        let length = from.len().min(buffer.len());
        let (filled, rest) = buffer.split_at_mut(length);
        filled.copy_from_slice(from.get(..length).unwrap_or_default());
        rest.fill(0);
        Ok(())
    }
}

/// Reads `length` bytes. Callers bound the length.
pub(super) fn read_bytes<I: Image + ?Sized>(image: &I, offset: u64, length: usize) -> Result<Vec<u8>, Qcow2Error> {
    let mut bytes = vec![0; length];
    image.read(&mut bytes, offset)?;
    Ok(bytes)
}

/// Walks a table of 64-bit entries, skipping runs of zeros quickly. `each` gets index and value of non-zero ones.
pub(super) fn each_entry<I: Image + ?Sized>(
    image: &I,
    offset: u64,
    entries: u64,
    mut each: impl FnMut(u64, u64) -> Result<(), Qcow2Error>,
) -> Result<(), Qcow2Error> {
    let mut block = vec![0; BLOCK_BYTES];
    let mut index = 0;
    while index < entries {
        let count = (entries - index).min((BLOCK_BYTES / 8) as u64);
        let part = usize::try_from(count * 8).ok().and_then(|length| block.get_mut(..length)).unwrap_or_default();
        image.read(part, offset.saturating_add(index * 8))?;
        for (within, entry) in table_entries(part).enumerate() {
            if entry != 0 {
                each(index + within as u64, entry)?;
            }
        }
        index += count;
    }
    Ok(())
}
