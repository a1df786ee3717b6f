//! Reads the content of an import from a reader, such as a pipe, a download or a decompressor. Zeros become holes.

use super::ContentHash;
use super::Hashing;
use super::LogicalHash;
use super::source_file::Part;
use super::source_file::cannot_read;
use super::source_file::defect;
use crate::Error;
use bytes::Bytes;
use sdm_proto::limits::CHUNK_BYTES;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;
use std::path::Path;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use std::time::Instant;

/// How much of the start stays in memory. A worker that does not know its ticket yet rejects the upload, and by then
/// the client has read about as much as the HTTP/2 window holds.
const REPLAY_BYTES: u64 = 32 << 20;

/// A server may drop a download that is not read for this long, as while its job waits for a slot.
const IDLE_MAX: Duration = Duration::from_secs(20);

static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// A blocking reader. If its `io::Error` wraps an [`Error`], the import fails with that error.
pub type Reader = Box<dyn Read + Send>;

type Reopen = Box<dyn Fn() -> Result<Reader, Error> + Send + Sync>;

/// A sequential source of an import.
pub struct SourceStream {
    name: String,
    /// 0 if unknown.
    pub(super) size: u64,
    pub(super) allocated_bytes: u64,
    reopen: Option<Reopen>,
    opened: Instant,
    /// Locked during a read, which may block.
    cursor: Mutex<Cursor>,
    exhausted: Mutex<Option<Result<ContentHash, Error>>>,
    /// The attempt of the latest upload.
    token: Mutex<String>,
}

struct Cursor {
    reader: Reader,
    position: u64,
    /// All chunks so far, or none after `REPLAY_BYTES`.
    kept: Vec<Bytes>,
}

impl SourceStream {
    /// Creates a stream of unknown length that can be read once. Messages use `name`.
    #[must_use]
    pub fn new(name: &str, reader: Reader) -> Self {
        let cursor = Mutex::new(Cursor { reader, position: 0, kept: Vec::new() });
        let (exhausted, token) = Default::default();
        Self {
            name: name.to_owned(),
            size: 0,
            allocated_bytes: 0,
            reopen: None,
            opened: Instant::now(),
            cursor,
            exhausted,
            token,
        }
    }

    /// Sets the exact length, and the number of bytes to reserve.
    #[must_use]
    pub fn with_size(self, size: u64, allocated_bytes: u64) -> Self {
        Self { size, allocated_bytes, ..self }
    }

    /// Lets a transfer restart with a new reader of the same content. `reopen` may block.
    #[must_use]
    pub fn with_reopen(self, reopen: impl Fn() -> Result<Reader, Error> + Send + Sync + 'static) -> Self {
        Self { reopen: Some(Box::new(reopen)), ..self }
    }

    /// Returns `None` if the stream can be read from its start. Otherwise returns why not, or the hash if all of it was
    /// sent to the attempt with this token, which may then still commit.
    pub(super) fn exhausted(&self, token: &str) -> Option<Result<ContentHash, Error>> {
        let is_same = std::mem::replace(&mut *lock(&self.token), token.to_owned()) == token;
        let result = lock(&self.exhausted).clone()?;
        Some(result.and_then(|hash| if is_same { Ok(hash) } else { Err(self.lost()) }))
    }

    /// Passes each part from the start to `take`, until it returns false. Blocks.
    pub(super) fn read(&self, hashing: Hashing, take: impl FnMut(Part) -> bool) -> Result<(), Error> {
        let mut cursor = lock(&self.cursor);
        if let Some(result) = lock(&self.exhausted).clone() {
            return Err(result.err().unwrap_or_else(|| self.lost()));
        }
        // An abandoned upload ignores its reader's error, so the next one has to find it.
        self.read_from_start(&mut cursor, hashing, take)
            .inspect_err(|error| *lock(&self.exhausted) = Some(Err(error.clone())))
    }

    fn read_from_start(
        &self,
        cursor: &mut Cursor,
        hashing: Hashing,
        mut take: impl FnMut(Part) -> bool,
    ) -> Result<(), Error> {
        let has_idled = cursor.position == 0 && self.opened.elapsed() >= IDLE_MAX;
        if let Some(reopen) = self.reopen.as_ref()
            && (cursor.position > REPLAY_BYTES || has_idled)
        {
            cursor.reader = reopen()?;
            cursor.position = 0;
        }
        let mut hash = LogicalHash::new(hashing);
        for index in 0.. {
            let chunk = cursor.kept.get(index).cloned().map_or_else(|| self.next_chunk(cursor), Ok)?;
            let offset = hash.position();
            let length = chunk.len() as u64;
            let part = if chunk.is_empty() {
                break;
            } else if ZEROS.starts_with(&chunk) {
                hash.hole_until(offset + length).map_err(defect)?;
                Part::Hole(offset, length)
            } else {
                hash.data(offset, &chunk).map_err(defect)?;
                Part::Data(offset, chunk)
            };
            if !take(part) {
                return Ok(());
            }
        }
        let content = hash.finish_content().map_err(defect)?;
        if take(Part::End(content))
            && let Some(result) = lock(&self.exhausted).as_mut()
        {
            *result = Ok(content);
        }
        Ok(())
    }

    /// Returns an empty chunk at the end.
    fn next_chunk(&self, cursor: &mut Cursor) -> Result<Bytes, Error> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = cursor.reader.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        cursor.position += read.map_err(|error| read_error(&self.name, error))? as u64;
        if self.size > 0 && (cursor.position > self.size || (chunk.is_empty() && cursor.position < self.size)) {
            let message = format!("{} changed while it was read: it no longer has {} bytes", self.name, self.size);
            return Err(Error::local(Class::Precondition, Reason::FileChanged, message));
        }
        let chunk = Bytes::from(chunk);
        if cursor.position <= REPLAY_BYTES {
            cursor.kept.push(chunk.clone());
        } else if !std::mem::take(&mut cursor.kept).is_empty() && self.reopen.is_none() {
            *lock(&self.exhausted) = Some(Err(self.lost()));
        }
        Ok(chunk)
    }

    fn lost(&self) -> Error {
        let message = format!("the transfer to the worker was interrupted, and {} cannot be read again", self.name);
        Refusal::new(Class::Aborted, Reason::StreamLost, message)
            .hint("import a file or a URL, which can restart")
            .into()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the [`Error`] that a [`Reader`] wrapped, or else says that `name` cannot be read.
#[must_use]
pub fn read_error(name: &str, error: io::Error) -> Error {
    error.downcast().unwrap_or_else(|error| cannot_read(Path::new(name), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: u64 = REPLAY_BYTES + (2 << 20);

    /// A chunk of data, then zeros up to `LONG`.
    fn reader() -> Reader {
        Box::new(io::repeat(7).take(CHUNK_BYTES as u64).chain(io::repeat(0)).take(LONG))
    }

    /// Reads until a part starts at `stop`. Returns the bytes of data, and the length if the stream ended.
    fn read_until(stream: &SourceStream, stop: u64) -> Result<(usize, Option<u64>), String> {
        let (mut data, mut end) = (0, None);
        let take = |part| {
            match part {
                Part::Hole(offset, _) => return offset < stop,
                Part::Data(_, bytes) => data += bytes.len(),
                Part::End(hash) => end = Some(hash.bytes),
            }
            true
        };
        stream.read(Hashing::DigestOnly, take).map_err(|error| error.refusal.reason.clone())?;
        Ok((data, end))
    }

    #[test]
    fn stream_that_has_waited_is_opened_again() {
        let mut stream = SourceStream::new("a URL", Box::new(io::empty())).with_reopen(|| Ok(reader()));
        stream.opened -= IDLE_MAX;
        assert_eq!(read_until(&stream, LONG), Ok((CHUNK_BYTES, Some(LONG))));
    }

    #[test]
    fn stream_restarts_from_memory_or_by_reopening() {
        let once = SourceStream::new("a pipe", reader());
        assert_eq!(read_until(&once, 8 << 20), Ok((CHUNK_BYTES, None)));
        assert!(once.exhausted("1-5-0").is_none());
        assert_eq!(read_until(&once, LONG), Ok((CHUNK_BYTES, Some(LONG))));
        assert!(matches!(once.exhausted("1-5-0"), Some(Ok(hash)) if hash.bytes == LONG));
        assert!(matches!(once.exhausted("1-9-0"), Some(Err(_))));

        let once = SourceStream::new("a pipe", reader());
        read_until(&once, REPLAY_BYTES).unwrap();
        assert_eq!(read_until(&once, LONG), Err("STREAM_LOST".to_owned()));

        let again = SourceStream::new("a URL", reader()).with_reopen(|| Ok(reader()));
        read_until(&again, REPLAY_BYTES).unwrap();
        assert_eq!(read_until(&again, LONG), Ok((CHUNK_BYTES, Some(LONG))));
    }

    #[test]
    fn stream_must_have_its_announced_length() {
        for size in [LONG - 1, LONG + 1] {
            let stream = SourceStream::new("a device", reader()).with_size(size, size);
            assert_eq!(read_until(&stream, LONG), Err("FILE_CHANGED".to_owned()));
        }
    }
}
