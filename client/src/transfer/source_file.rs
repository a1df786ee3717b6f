//! Reads the file of an import as data and holes. The worker, not the client, validates the content.

use super::ContentHash;
use super::Hashing;
use super::LogicalHash;
use super::offer::reopen_direct;
use super::offer::reopen_for_worker;
use crate::Error;
use bytes::Bytes;
use rustix::fs::OFlags;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::BUFFER_BYTES;
use sdm_proto::runtime::Buffer;
use std::collections::VecDeque;
use std::fs::File;
use std::fs::Metadata;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::PoisonError;

/// A regular file that is open for an import.
#[derive(Debug)]
pub struct SourceFile {
    file: File,
    /// The same file with O_DIRECT. Filling the page cache would double the CPU time of an import, and evict other data.
    direct: Option<File>,
    path: PathBuf,
    size: u64,
    allocated_bytes: u64,
    modified: (i64, i64),
    pub(super) stamp: u64,
    /// The states of the hash at recent offsets, so that a resumed upload need not read the file's start again.
    hashed: Mutex<VecDeque<LogicalHash>>,
}

/// Direct reads get no readahead from the kernel.
const READS_AHEAD: usize = 3;

const DIRECT_ALIGNMENT: usize = 4096;

/// The data between two saved states of the hash, and their number. They cover several checkpoints of a worker.
const SAVED_HASH_INTERVAL_BYTES: u64 = 16 << 20;
const SAVED_HASHES_MAX: usize = 256;

/// One part of the file, with its offset. Offsets increase.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Part {
    Data(u64, Bytes),
    /// The offset and length of a hole.
    Hole(u64, u64),
    /// The end of the file.
    End(ContentHash),
}

impl Part {
    /// The rest of this part from `start` on, if any.
    pub(super) fn after(self, start: u64) -> Option<Self> {
        match self {
            Self::Data(offset, bytes) => {
                let skipped =
                    usize::try_from(start.saturating_sub(offset)).ok().filter(|count| *count < bytes.len())?;
                Some(Self::Data(offset.max(start), bytes.slice(skipped..)))
            }
            Self::Hole(offset, length) => {
                let (offset, end) = (offset.max(start), offset + length);
                (end > offset).then(|| Self::Hole(offset, end - offset))
            }
            Self::End(_) => Some(self),
        }
    }
}

impl SourceFile {
    /// Opens a regular, non-empty file. A FIFO or a device is refused without being opened.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let trouble = |error: io::Error| cannot_read(path, &error);
        // Check first: opening a FIFO blocks, and opening a device can have side effects.
        regular(path, &std::fs::metadata(path).map_err(trouble)?)?;
        let flags = OFlags::NONBLOCK | OFlags::NOCTTY;
        let flags = i32::try_from(flags.bits()).unwrap_or(0);
        let file = File::options().read(true).custom_flags(flags).open(path).map_err(trouble)?;
        let metadata = file.metadata().map_err(trouble)?;
        regular(path, &metadata)?;
        if metadata.len() == 0 {
            let message = format!("{} is empty: it contains no disk image", path.display());
            return Err(Error::local(Class::Invalid, Reason::EmptyFile, message));
        }
        // A file without a name is the result of a conversion, which is still in the cache.
        let direct = (metadata.nlink() > 0).then(|| reopen_direct(file.as_fd(), OFlags::RDONLY)).flatten();
        Ok(Self {
            file,
            direct,
            path: path.to_owned(),
            size: metadata.len(),
            allocated_bytes: allocated_bytes(&metadata),
            modified: modified(&metadata),
            stamp: stamp(&metadata),
            hashed: Mutex::default(),
        })
    }

    /// Returns the path that was opened.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the number of bytes that are not in holes.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        self.allocated_bytes
    }

    /// A descriptor that a worker can read instead of a stream: with direct I/O, and without padding.
    pub(super) fn for_worker(&self) -> Option<File> {
        if !self.size.is_multiple_of(DIRECT_ALIGNMENT as u64) {
            return None;
        }
        let direct = self.direct.as_ref()?;
        reopen_for_worker(direct.as_fd(), OFlags::RDONLY)
    }

    /// Passes each part to `take` until it returns false. Fails if the file changes. Blocks.
    pub(super) fn read(&self, hashing: Hashing, take: impl FnMut(Part) -> bool) -> Result<(), Error> {
        self.read_from(0, hashing, take)
    }

    /// Like `read`, but may omit parts before `start` that an earlier call has hashed.
    pub(super) fn read_from(
        &self,
        start: u64,
        hashing: Hashing,
        mut take: impl FnMut(Part) -> bool,
    ) -> Result<(), Error> {
        let saved = || self.hashed.lock().unwrap_or_else(PoisonError::into_inner);
        saved().retain(|hash| hash.position() <= start && hash.hashing() == hashing);
        let mut hash = saved().front().cloned().unwrap_or_else(|| LogicalHash::new(hashing));
        let mut position = hash.position();
        let mut unsaved_bytes = 0;
        let is_complete = self.read_data(position, |offset, bytes| {
            if offset > position && !take(Part::Hole(position, offset - position)) {
                return Ok(false);
            }
            hash.data(offset, &bytes).map_err(defect)?;
            position = hash.position();
            unsaved_bytes += bytes.len() as u64;
            if unsaved_bytes >= SAVED_HASH_INTERVAL_BYTES {
                unsaved_bytes = 0;
                saved().truncate(SAVED_HASHES_MAX - 1);
                saved().push_front(hash.clone());
            }
            Ok(take(Part::Data(offset, bytes)))
        })?;
        if !is_complete || (position < self.size && !take(Part::Hole(position, self.size - position))) {
            return Ok(());
        }
        hash.hole_until(self.size).map_err(defect)?;
        self.check_unchanged()?;
        take(Part::End(hash.finish_content().map_err(defect)?));
        Ok(())
    }

    /// Reads the file and returns its hashes. Fails if the file changes. Blocks.
    pub fn content_hash(&self, hashing: Hashing) -> Result<ContentHash, Error> {
        let mut whole = None;
        self.read(hashing, |part| {
            if let Part::End(hash) = part {
                whole = Some(hash);
            }
            true
        })?;
        whole.ok_or_else(|| Error::local(Class::Internal, Reason::BadOrder, "the file was read without an end"))
    }

    /// Passes the data from `start` on to `take`, and reads ahead on other threads. Returns `false` if `take` does.
    fn read_data(&self, start: u64, mut take: impl FnMut(u64, Bytes) -> Result<bool, Error>) -> Result<bool, Error> {
        let mut next = start;
        let mut hole = start;
        std::thread::scope(|scope| {
            let mut reads = VecDeque::new();
            loop {
                while reads.len() < READS_AHEAD && next < self.size {
                    if next == hole {
                        (next, hole) = self.next_extent(next)?;
                        continue;
                    }
                    let offset = next;
                    let length = (hole - next).min(BUFFER_BYTES as u64 - next % BUFFER_BYTES as u64);
                    reads.push_back((offset, scope.spawn(move || self.read_chunk(offset, length as usize))));
                    next += length;
                }
                let Some((offset, read)) = reads.pop_front() else { return Ok(true) };
                if !take(offset, read.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)? {
                    return Ok(false);
                }
            }
        })
    }

    fn read_chunk(&self, position: u64, length: usize) -> Result<Bytes, Error> {
        let mut buffer = Buffer::take();
        // The storage may refuse the alignment, so the page cache is the fallback for any failure.
        let blocks = &mut buffer.bytes_mut()[..length.next_multiple_of(DIRECT_ALIGNMENT)];
        let is_read =
            self.direct.as_ref().is_some_and(|file| file.read_at(blocks, position).is_ok_and(|read| read >= length));
        match if is_read { Ok(()) } else { self.file.read_exact_at(&mut blocks[..length], position) } {
            Ok(()) => Ok(Bytes::from_owner(buffer).slice(..length)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(self.changed("it became shorter")),
            Err(error) => Err(cannot_read(&self.path, &error)),
        }
    }

    /// Returns the next range of data at or after `position`, or an empty range at the end of the file.
    fn next_extent(&self, position: u64) -> Result<(u64, u64), Error> {
        let data = match rustix::fs::seek(&self.file, SeekFrom::Data(position)) {
            Ok(data) => data.min(self.size),
            Err(Errno::NXIO) => return Ok((self.size, self.size)),
            // A file system without a map of holes: everything is data.
            Err(Errno::INVAL | Errno::NOTSUP) => return Ok((position, self.size)),
            Err(error) => return Err(cannot_read(&self.path, &error.into())),
        };
        match rustix::fs::seek(&self.file, SeekFrom::Hole(data)) {
            // Always advance, whatever the file system reports, so that the loop ends.
            Ok(hole) if hole > data => Ok((data, hole.min(self.size))),
            Ok(_) | Err(Errno::NXIO) => Ok((data, self.size)),
            Err(error) => Err(cannot_read(&self.path, &error.into())),
        }
    }

    /// Fails if the length or the modification time has changed since the file was opened.
    pub fn check_unchanged(&self) -> Result<(), Error> {
        let now = self.file.metadata().map_err(|error| cannot_read(&self.path, &error))?;
        if now.len() != self.size {
            return Err(self.changed(&format!("it had {} bytes, now it has {}", self.size, now.len())));
        }
        if modified(&now) != self.modified {
            return Err(self.changed("its modification time changed"));
        }
        Ok(())
    }

    fn changed(&self, how: &str) -> Error {
        let message = format!("{} changed while it was read: {how}", self.path.display());
        Refusal::new(Class::Precondition, Reason::FileChanged, message)
            .hint("stop the virtual machine or program that writes the file, then import it again")
            .into()
    }
}

/// Lets the caller lock or inspect the descriptor that the import reads.
impl AsFd for SourceFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

pub(super) fn defect(error: super::OutOfOrder) -> Error {
    Error::local(Class::Internal, Reason::BadOrder, format!("the file was not read in order: {error}"))
}

fn regular(path: &Path, metadata: &Metadata) -> Result<(), Error> {
    use std::os::unix::fs::FileTypeExt;
    let kind = metadata.file_type();
    if kind.is_file() {
        return Ok(());
    }
    let what = if kind.is_dir() {
        "a directory"
    } else if kind.is_fifo() {
        "a FIFO"
    } else if kind.is_socket() {
        "a socket"
    } else {
        "a device"
    };
    let message = format!("{} is {what}, not a regular file", path.display());
    Err(Refusal::new(Class::Invalid, Reason::NotAFile, message).hint("copy the content to a regular file first").into())
}

/// Returns the error for a file that cannot be opened or read.
#[must_use]
pub fn cannot_read(path: &Path, error: &io::Error) -> Error {
    let (class, reason) = match error.kind() {
        io::ErrorKind::NotFound => (Class::NotFound, Reason::FileNotFound),
        io::ErrorKind::PermissionDenied => (Class::Denied, Reason::FileNotReadable),
        _ => (Class::Precondition, Reason::FileNotReadable),
    };
    Error::local(class, reason, format!("{} cannot be read: {error}", path.display()))
}

/// Bytes in a block of st_blocks, whatever the file system's own block is.
const STAT_BLOCK_BYTES: u64 = 512;

fn allocated_bytes(metadata: &Metadata) -> u64 {
    // Preallocation and indirect blocks can make it larger than the file.
    metadata.blocks().saturating_mul(STAT_BLOCK_BYTES).min(metadata.len())
}

/// Uses the change time, which no program can set back.
fn stamp(metadata: &Metadata) -> u64 {
    let facts = format!("{} {} {} {}", metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec());
    blake3::hash(facts.as_bytes()).as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn modified(metadata: &Metadata) -> (i64, i64) {
    (metadata.mtime(), metadata.mtime_nsec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts_of(source: &SourceFile) -> Result<Vec<Part>, Error> {
        let mut parts = Vec::new();
        source.read(Hashing::WithBlake3, |part| {
            parts.push(part);
            true
        })?;
        Ok(parts)
    }

    fn reason(result: Result<impl std::fmt::Debug, Error>) -> String {
        result.map_err(|error| error.refusal.reason.clone()).unwrap_err()
    }

    #[test]
    fn sparse_file_yields_data_holes_and_full_hash() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let file = File::create(&path).unwrap();
        file.set_len(10 << 20).unwrap();
        file.write_all_at(&[7; 100], 4 << 20).unwrap();
        let source = SourceFile::open(&path).unwrap();
        let parts = parts_of(&source).unwrap();
        let mut content = vec![0; 10 << 20];
        let mut at = 0;
        for part in &parts {
            match part {
                Part::Hole(offset, length) => {
                    assert_eq!(*offset, at);
                    at += length;
                }
                Part::Data(offset, bytes) => {
                    assert_eq!(*offset, at);
                    content[usize::try_from(at).unwrap()..][..bytes.len()].copy_from_slice(bytes);
                    at += bytes.len() as u64;
                }
                Part::End(hash) => assert_eq!(hash.file.blake3, Some(blake3::hash(&std::fs::read(&path).unwrap()))),
            }
        }
        assert_eq!(at, 10 << 20);
        assert_eq!(content, std::fs::read(&path).unwrap());
        assert!(matches!(parts.last(), Some(Part::End(_))));
    }

    #[test]
    fn resumed_read_skips_what_was_hashed_and_gives_the_same_hash() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        std::fs::write(&path, vec![7; 20 << 20]).unwrap();
        let source = SourceFile::open(&path).unwrap();
        let whole = source.content_hash(Hashing::WithBlake3).unwrap();
        for (start, first_read) in [(17 << 20, 16 << 20), ((15 << 20) + 5, 0)] {
            let mut parts = Vec::new();
            let keep = |part| {
                parts.push(part);
                true
            };
            source.read_from(start, Hashing::WithBlake3, keep).unwrap();
            assert!(matches!(parts[0], Part::Data(offset, _) if offset == first_read));
            let sent: Vec<Part> = parts.into_iter().filter_map(|part| part.after(start)).collect();
            assert!(matches!(sent[0], Part::Data(offset, _) if offset == start));
            assert_eq!(sent.last(), Some(&Part::End(whole)));
        }
        assert_eq!(Part::Hole(2, 8).after(4), Some(Part::Hole(4, 6)));
        assert_eq!(Part::Hole(2, 8).after(10), None);
    }

    #[test]
    fn a_file_that_grows_or_is_written_while_it_is_read_is_refused() {
        for grow in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("disk");
            std::fs::write(&path, vec![1; 4096]).unwrap();
            let source = SourceFile::open(&path).unwrap();
            let writer = File::options().write(true).open(&path).unwrap();
            let mut written = false;
            let result = source.read(Hashing::WithBlake3, |_| {
                if !written {
                    writer.write_all_at(&[2], if grow { 5000 } else { 0 }).unwrap();
                    // The kernel's clock for mtime ticks in milliseconds; a set time is exact.
                    writer.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
                    written = true;
                }
                true
            });
            assert_eq!(reason(result), "FILE_CHANGED");
        }
    }

    #[test]
    fn a_file_that_shrinks_while_it_is_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        std::fs::write(&path, vec![1; 2 * READS_AHEAD * BUFFER_BYTES]).unwrap();
        let source = SourceFile::open(&path).unwrap();
        let writer = File::options().write(true).open(&path).unwrap();
        let result = source.read(Hashing::WithBlake3, |_| writer.set_len(100).is_ok());
        assert_eq!(reason(result), "FILE_CHANGED");
    }

    #[test]
    fn non_regular_file_is_refused_without_opening() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        rustix::fs::mknodat(rustix::fs::CWD, &fifo, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0).unwrap();
        for path in [fifo.as_path(), dir.path(), Path::new("/dev/null")] {
            assert_eq!(reason(SourceFile::open(path)), "NOT_A_FILE", "{}", path.display());
        }
        assert_eq!(reason(SourceFile::open(&dir.path().join("none"))), "FILE_NOT_FOUND");
        let empty = dir.path().join("empty");
        File::create(&empty).unwrap();
        assert_eq!(reason(SourceFile::open(&empty)), "EMPTY_FILE");
    }
}
