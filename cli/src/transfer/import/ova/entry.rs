//! A file of an OVF package. It is read in place, also from within an archive or from several chunks.

use super::descriptor::text_of;
use crate::transfer::import::compression::Compression;
use crate::transfer::import::io_error;
use crate::transfer::import::known_image::HEAD_BYTES;
use crate::transfer::import::known_image::known_image;
use crate::transfer::import::local_file::LocalFile;
use crate::transfer::import::reader_of;
use crate::transfer::import::temporary::save_copy;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_host_io::driver::StorageError;
use sdm_host_io::volume::qcow2;
use std::fmt;
use std::io;
use std::io::Read;

/// Descriptors with a licence in many languages reach 1 MiB.
const TEXT_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone)]
struct Extent {
    file: LocalFile,
    offset: u64,
    size: u64,
}

#[derive(Clone)]
pub struct Entry {
    pub name: String,
    extents: Vec<Extent>,
}

impl fmt::Debug for Entry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(formatter)
    }
}

impl Entry {
    pub(super) fn within(name: &str, file: &LocalFile, offset: u64, size: u64) -> Self {
        Self { name: name.to_owned(), extents: vec![Extent { file: file.clone(), offset, size }] }
    }

    pub(super) fn whole(name: &str, file: &LocalFile) -> Self {
        Self::within(name, file, 0, file.size)
    }

    pub(super) fn joined(name: &str, chunks: Vec<Self>) -> Self {
        Self { name: name.to_owned(), extents: chunks.into_iter().flat_map(|chunk| chunk.extents).collect() }
    }

    /// Saves a stream in a temporary file. Blocks.
    pub fn saved(name: &str, reader: Reader) -> Result<Self, Error> {
        Ok(Self::whole(name, &save_copy(name, reader)?))
    }

    pub fn size(&self) -> u64 {
        self.extents.iter().map(|extent| extent.size).sum()
    }

    /// Whether it starts like a known format or a compressed file.
    pub fn has_signature(&self) -> bool {
        let mut head = [0; HEAD_BYTES];
        self.read_at(&mut head, 0).is_ok() && (known_image(&head).is_some() || Compression::of(&head).is_some())
    }

    /// The local file, if the entry is all of it.
    pub(in crate::transfer::import) fn whole_file(&self) -> Option<LocalFile> {
        let [extent] = self.extents.as_slice() else { return None };
        (extent.size == extent.file.size).then(|| extent.file.clone())
    }

    /// The reader fails at its end if a file has changed, because its sum was verified earlier.
    pub fn reader(&self) -> Reader {
        let entry = self.clone();
        let mut position = 0;
        reader_of(move |buffer| {
            let read = entry.read_at(buffer, position)?;
            position += read as u64;
            if read == 0 {
                for extent in &entry.extents {
                    extent.file.check_unchanged().map_err(io_error)?;
                }
            }
            Ok(read)
        })
    }

    pub(super) fn read_at(&self, buffer: &mut [u8], mut position: u64) -> io::Result<usize> {
        for extent in &self.extents {
            if position < extent.size {
                let length = (extent.size - position).min(buffer.len() as u64) as usize;
                return extent.file.read_at(&mut buffer[..length], extent.offset + position);
            }
            position -= extent.size;
        }
        Ok(0)
    }

    pub fn text(&self) -> io::Result<String> {
        if self.size() > TEXT_BYTES_MAX {
            return Err(io::Error::other(format!("{:?} is larger than {} MiB", self.name, TEXT_BYTES_MAX >> 20)));
        }
        let mut bytes = Vec::new();
        self.reader().read_to_end(&mut bytes)?;
        Ok(text_of(&bytes))
    }
}

impl qcow2::Image for Entry {
    fn bytes(&self) -> u64 {
        self.size()
    }

    fn read(&self, mut buffer: &mut [u8], mut offset: u64) -> Result<(), StorageError> {
        loop {
            let read = self.read_at(buffer, offset).map_err(|error| StorageError::new("read", &self.name, error))?;
            if read == 0 {
                buffer.fill(0);
                return Ok(());
            }
            buffer = &mut buffer[read..];
            offset += read as u64;
        }
    }
}
