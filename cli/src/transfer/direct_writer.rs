//! Writes ascending ranges of a file past the page cache, on other threads, so that writing overlaps receiving and the
//! final sync has little left to do.

use rustix::fs::OFlags;
use sdm_proto::runtime::BUFFER_BYTES;
use sdm_proto::runtime::Buffer;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::JoinHandle;

/// O_DIRECT needs this alignment of offsets, lengths and memory.
pub(super) const BLOCK_BYTES: usize = sdm_host_io::driver::DIRECT_ALIGNMENT;

const WINDOW_BYTES: usize = BUFFER_BYTES;

/// Windows that are being written. With the one that is being filled, they are all the memory that a writer uses.
const WRITES_MAX: usize = 6;

/// Writes whole blocks: the bytes between a range and the next block boundary become zeros.
pub(super) struct DirectWriter {
    file: Arc<File>,
    /// Nothing is written beyond this offset. It grows with the ranges.
    length: u64,
    filling: Window,
    writing: VecDeque<JoinHandle<io::Result<()>>>,
}

/// An aligned part of the file in aligned memory.
struct Window {
    start: u64,
    memory: Buffer,
    /// The whole blocks to write, ascending and relative to `start`.
    runs: Vec<Range<usize>>,
}

impl DirectWriter {
    pub fn new(file: Arc<File>, length: u64) -> Self {
        // Without O_DIRECT, the same writes go through the page cache.
        _ = set_direct(&file, true);
        Self { file, length, filling: Window::new(), writing: VecDeque::new() }
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Queues `bytes` for `offset`, which must not be before the end of the previous range. An error may belong to an
    /// earlier range.
    pub fn write_at(&mut self, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        self.length = self.length.max(offset + bytes.len() as u64);
        while !bytes.is_empty() {
            let at = (offset % WINDOW_BYTES as u64) as usize;
            let start = offset - at as u64;
            if start != self.filling.start && !self.filling.runs.is_empty() {
                self.submit()?;
            }
            self.filling.start = start;
            let (part, rest) = bytes.split_at(bytes.len().min(WINDOW_BYTES - at));
            self.filling.put(at, part);
            offset += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    fn submit(&mut self) -> io::Result<()> {
        if self.writing.len() >= WRITES_MAX {
            self.writing.pop_front().map_or(Ok(()), join)?;
        }
        let mut full = std::mem::replace(&mut self.filling, Window::new());
        let file = Arc::clone(&self.file);
        self.writing.push_back(std::thread::Builder::new().spawn(move || full.write(&file, u64::MAX))?);
        Ok(())
    }

    /// Writes the rest and makes the file durable.
    pub fn finish(&mut self) -> io::Result<()> {
        while let Some(write) = self.writing.pop_front() {
            join(write)?;
        }
        // The file may end within a block.
        set_direct(&self.file, false)?;
        self.filling.write(&self.file, self.length)?;
        self.file.sync_all()
    }
}

impl Drop for DirectWriter {
    /// Waits for the writes, because the next attempt may use the same device.
    fn drop(&mut self) {
        for write in self.writing.drain(..) {
            drop(write.join());
        }
    }
}

impl Window {
    fn new() -> Self {
        Self { start: 0, memory: Buffer::take(), runs: Vec::new() }
    }

    fn put(&mut self, at: usize, bytes: &[u8]) {
        let memory = self.memory.bytes_mut();
        let end = at + bytes.len();
        let blocks = at - at % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES);
        let initialized = self.runs.last().map_or(0, |run| run.end);
        memory[initialized.clamp(blocks.start, at)..at].fill(0);
        memory[at..end].copy_from_slice(bytes);
        memory[end..blocks.end].fill(0);
        match self.runs.last_mut() {
            Some(last) if last.end >= blocks.start => last.end = blocks.end,
            _ => self.runs.push(blocks),
        }
    }

    /// Writes the runs, as far as they are below the offset `limit`, and empties the window.
    fn write(&mut self, file: &File, limit: u64) -> io::Result<()> {
        let limit = usize::try_from(limit - self.start).unwrap_or(usize::MAX);
        for run in self.runs.drain(..) {
            let bytes = &self.memory.bytes()[run.start..run.end.min(limit)];
            let write = || file.write_all_at(bytes, self.start + run.start as u64);
            match write() {
                // The storage needs a larger alignment, or accepted the flag without supporting it.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    set_direct(file, false)?;
                    write()?;
                }
                written => written?,
            }
        }
        Ok(())
    }
}

fn join(write: JoinHandle<io::Result<()>>) -> io::Result<()> {
    write.join().map_err(|_| io::Error::other("the writing thread failed"))?
}

fn set_direct(file: &File, is_direct: bool) -> io::Result<()> {
    let mut flags = rustix::fs::fcntl_getfl(file)?;
    flags.set(OFlags::DIRECT, is_direct);
    Ok(rustix::fs::fcntl_setfl(file, flags)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::RngExt;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    #[test]
    fn ranges_of_any_alignment_arrive_and_reused_windows_leak_nothing() {
        for seed in 0..4 {
            let mut random = StdRng::seed_from_u64(seed);
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut writer = DirectWriter::new(Arc::new(file.reopen().unwrap()), 0);
            let mut expected = Vec::new();
            while expected.len() < (WRITES_MAX + 3) * WINDOW_BYTES {
                let mut length =
                    || [1, 2, 5000, 600_000].map(|most| random.random_range(0..most))[random.random_range(0..4)];
                let (gap, length) = (length(), length() + 1);
                let bytes = vec![random.random_range(1..=u8::MAX); length];
                expected.extend(vec![0; gap]);
                writer.write_at(expected.len() as u64, &bytes).unwrap();
                expected.extend(bytes);
            }
            writer.finish().unwrap();
            assert!(std::fs::read(file.path()).unwrap() == expected, "seed {seed}");
        }
    }

    #[test]
    fn the_error_of_a_queued_write_is_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = DirectWriter::new(Arc::new(File::open(file.path()).unwrap()), 0);
        writer.write_at(0, b"first").unwrap();
        writer.write_at(WINDOW_BYTES as u64, b"second").unwrap();
        // Only the queued write is left to fail.
        writer.filling.runs.clear();
        assert!(writer.finish().is_err());
    }
}
