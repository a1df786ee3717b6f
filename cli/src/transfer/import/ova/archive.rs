//! Reads the members of a tar archive in their order, from a stream or from a file.

use crate::transfer::import::io_error;
use crate::transfer::import::is_from_source;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;
use std::io::Seek;
use std::io::SeekFrom;

const BLOCK_BYTES: u64 = 512;

/// An export has a few files for each disk, or one for each chunk of 2 GiB.
pub(super) const MEMBERS_MAX: usize = 1_000;

/// Limits the extended headers of one member, which are kept in memory.
const HEADER_BYTES_MAX: u64 = 16 << 20;

/// A file in the archive.
pub struct Member {
    pub name: String,
    pub size: u64,
    /// False for a directory, a link or a sparse file.
    pub is_plain: bool,
    pub is_directory: bool,
}

/// What a member is for, by its name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Descriptor,
    Manifest,
    Certificate,
    /// macOS stores the attributes of a file before it, as `._NAME`.
    Attributes,
    Data,
}

impl Role {
    pub(super) fn of(name: &str) -> Self {
        if name.split('/').any(|part| part.starts_with("._")) {
            return Self::Attributes;
        }
        match name.to_ascii_lowercase().rsplit_once('.') {
            Some((_, "ovf")) => Self::Descriptor,
            Some((_, "mf")) => Self::Manifest,
            Some((_, "cert")) => Self::Certificate,
            _ => Self::Data,
        }
    }
}

/// Reads the current member. `tar::Entry` would borrow its archive, so that crate reads only the headers.
pub(super) struct Archive<R> {
    /// For messages.
    pub name: String,
    reader: R,
    unread: u64,
    padding: u64,
}

impl<R: Read> Archive<R> {
    pub fn new(name: &str, reader: R) -> Self {
        Self { name: name.to_owned(), reader, unread: 0, padding: 0 }
    }

    /// Reads the rest of the current member, and then the headers of the next.
    pub fn next_member(&mut self) -> io::Result<Option<Member>> {
        self.unread = self.unread.saturating_add(self.padding);
        io::copy(self, &mut io::sink())?;
        let member = read_headers(self.reader.by_ref().take(HEADER_BYTES_MAX)).map_err(|error| {
            if is_from_source(&error) { error } else { self.damaged("is truncated or damaged: a header is not valid") }
        })?;
        self.unread = member.as_ref().map_or(0, |member| member.size);
        // A member is padded to a whole number of blocks.
        self.padding = self.unread.wrapping_neg() % BLOCK_BYTES;
        Ok(member)
    }

    /// Reads the bytes after the last member.
    pub fn read_trailer(&mut self) -> io::Result<()> {
        io::copy(&mut self.reader, &mut io::sink())?;
        Ok(())
    }

    pub fn damaged(&self, what: &str) -> io::Error {
        let message = format!("the archive {} {what}", self.name);
        io_error(Refusal::new(Class::Aborted, Reason::DecompressionFailed, message).hint("get the file again"))
    }
}

impl<R: Seek> Archive<R> {
    /// The offset in the archive of the byte that is read next.
    pub fn offset(&mut self) -> io::Result<u64> {
        self.reader.stream_position()
    }

    /// Passes the rest of the current member without reading it.
    pub fn skip_member(&mut self) -> io::Result<()> {
        let end = self.offset()?.saturating_add(self.unread).saturating_add(self.padding);
        self.reader.seek(SeekFrom::Start(end))?;
        self.unread = 0;
        self.padding = 0;
        Ok(())
    }
}

impl<R: Read> Read for Archive<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.by_ref().take(self.unread).read(buffer)?;
        if read == 0 && self.unread > 0 && !buffer.is_empty() {
            return Err(self.damaged(&format!("is truncated: at least {} bytes are missing", self.unread)));
        }
        self.unread -= read as u64;
        Ok(read)
    }
}

/// Leaves `reader` at the member's first byte.
fn read_headers(reader: impl Read) -> io::Result<Option<Member>> {
    let mut archive = tar::Archive::new(reader);
    let Some(mut entry) = archive.entries()?.next().transpose()? else { return Ok(None) };
    let kind = entry.header().entry_type();
    let is_sparse = |extension: tar::PaxExtension<'_>| extension.key_bytes().starts_with(b"GNU.sparse.");
    let is_plain = kind.is_file() && !entry.pax_extensions()?.into_iter().flatten().flatten().any(is_sparse);
    let size = if kind.is_gnu_sparse() { entry.header().entry_size()? } else { entry.size() };
    let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
    Ok(Some(Member { name, size, is_plain, is_directory: kind.is_dir() }))
}
