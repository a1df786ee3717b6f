//! Blocking traits for a directory of files. A name is durable only once it is published, and data only once it is
//! synced.

use std::fmt::Debug;
use std::io;

/// One flat directory.
pub trait Files: Send + Sync + Debug + 'static {
    /// Creates an empty file under a temporary name, replacing any existing file.
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>>;

    /// Opens a file for reading. It stays readable after it is removed. Fails with `NotFound` if it does not exist.
    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>>;

    /// Opens a fixed-length file for in-place writes. Fails with `NotFound` if it does not exist.
    fn open_fixed(&self, name: &str) -> io::Result<Box<dyn FixedFile>>;

    /// Durably renames a synced file, replacing any existing file. After an error, either name may survive a crash.
    fn publish(&self, temporary: &str, name: &str) -> io::Result<()>;

    /// Removes a file, which may reappear after a crash. Fails with `NotFound` if it does not exist.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// All names, in no order.
    fn names(&self) -> io::Result<Vec<String>>;
}

/// A file that is written sequentially.
pub trait FileWriter: Send + Sync + Debug {
    /// Appends all bytes. After an error, the amount written is unknown.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes the written bytes durable. After an error, the file cannot be trusted, even if a later sync succeeds.
    fn sync(&mut self) -> io::Result<()>;
}

/// A small fixed-length file that is written in place. A crash may keep all, part or none of an unsynced write.
pub trait FixedFile: Send + Sync + Debug {
    fn read(&self) -> io::Result<Vec<u8>>;

    /// Replaces bytes at an offset, within the file's length.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the written bytes durable. After an error, the file cannot be trusted, even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;
}

/// A file that supports concurrent random reads.
pub trait FileReader: Send + Sync + Debug {
    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads at most `buffer.len()` bytes at an offset; 0 only at the end.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
}

/// Reads exactly `buffer.len()` bytes at an offset. Fails with `UnexpectedEof` if the file is too short.
pub fn read_exact_at(file: &dyn FileReader, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        let read = file.read_at(buffer, offset)?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        offset += read as u64;
        buffer = buffer.get_mut(read..).ok_or(io::ErrorKind::InvalidData)?;
    }
    Ok(())
}
