//! A flat directory of real files. This crate chooses all names; they never come from users.

use super::FileReader;
use super::FileWriter;
use super::Files;
use super::FixedFile;
use super::durable::sync_all;
use super::durable::sync_data;
use super::real::DataDirLock;
use rustix::fs::Advice;
use rustix::fs::fadvise;
use sdm_proto::failpoint;
use sdm_proto::runtime::sync_check::check_directory_file_system;
use std::fs::File;
use std::fs::OpenOptions;
use std::io;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

/// A directory that keeps the data directory locked.
#[derive(Debug)]
pub(crate) struct RealFiles {
    dir: PathBuf,
    lock: Arc<DataDirLock>,
}

impl RealFiles {
    pub(crate) fn new(dir: PathBuf, lock: Arc<DataDirLock>) -> Self {
        RealFiles { dir, lock }
    }
}

/// Makes names in a directory durable.
pub(crate) fn sync_directory(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    dir.sync_all()?;
    check_directory_file_system(&dir)
}

/// Flushes a file, if it exists, and evicts it from the page cache so that later reads come from disk. After a failed
/// write-back, the kernel keeps the pages and marks them clean. The next process could read and sync them successfully,
/// and still lose them in a power cut. A page that the kernel is using at that moment may stay cached.
pub(crate) fn drop_cached(path: &Path) -> io::Result<()> {
    failpoint::hit("folder.drop_cached.before")?;
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    // Only clean pages can be dropped. The sync also reports any pending write error.
    file.sync_all()?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(())
}

#[derive(Debug)]
struct RealWriter(File);

impl FileWriter for RealWriter {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        sync_all(&self.0)
    }
}

#[derive(Debug)]
struct RealReader {
    file: File,
    // A reader may outlive the store, so it keeps the data directory locked.
    _lock: Arc<DataDirLock>,
}

impl FileReader for RealReader {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match self.file.read_at(buffer, offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Maximum size of a file that is written in place.
const FIXED_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug)]
struct RealFixed {
    file: File,
    // Keeps the data directory locked for as long as the file can be written.
    _lock: Arc<DataDirLock>,
}

impl FixedFile for RealFixed {
    fn read(&self) -> io::Result<Vec<u8>> {
        let length = self.file.metadata()?.len().min(FIXED_BYTES_MAX);
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        sync_data(&self.file)
    }
}

impl Files for RealFiles {
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        let path = self.dir.join(name);
        // Never written in place: another name may be a link to the same bytes.
        match std::fs::remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let file = OpenOptions::new().write(true).create_new(true).open(path)?;
        Ok(Box::new(RealWriter(file)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>> {
        let file = File::open(self.dir.join(name))?;
        Ok(Box::new(RealReader { file, _lock: self.lock.clone() }))
    }

    fn open_fixed(&self, name: &str) -> io::Result<Box<dyn FixedFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.dir.join(name))?;
        Ok(Box::new(RealFixed { file, _lock: self.lock.clone() }))
    }

    fn publish(&self, temporary: &str, name: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(temporary), self.dir.join(name))?;
        sync_directory(&self.dir)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::ReadWriteFlags;
    use rustix::io::preadv2;
    use std::io::IoSliceMut;
    use std::time::Duration;
    use std::time::Instant;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Whether a file's first page is cached. `None` if the file system cannot report it.
    fn is_cached(path: &Path) -> Option<bool> {
        let file = File::open(path).expect("opens");
        let mut byte = [0];
        match preadv2(&file, &mut [IoSliceMut::new(&mut byte)], 0, ReadWriteFlags::NOWAIT) {
            Ok(_) => Some(true),
            Err(rustix::io::Errno::AGAIN) => Some(false),
            Err(_) => None,
        }
    }

    #[test]
    fn dropping_page_cache_keeps_content() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        // A dirty page must be written before it can be evicted.
        std::fs::write(&path, vec![7; 10_000]).expect("written");
        let in_memory = rustix::fs::statfs(dir.path()).expect("known").f_type == TMPFS_MAGIC;
        let tells = is_cached(&path) == Some(true) && !in_memory;
        drop_cached(&path).expect("dropped");
        if tells {
            // A page that the kernel is using stays cached briefly.
            let begun = Instant::now();
            while is_cached(&path) == Some(true) {
                assert!(begun.elapsed() < TIMEOUT, "a copy stays in the kernel");
                std::thread::sleep(Duration::from_millis(10));
                drop_cached(&path).expect("dropped");
            }
        } else {
            // The output of `eprintln!` would be shown only if the test fails.
            let notice =
                b"\nSKIPPED: dropping_page_cache_keeps_content: the file system does not report cached pages\n";
            _ = std::io::Write::write_all(&mut std::io::stderr(), notice);
        }
        assert_eq!(std::fs::read(&path).expect("readable"), vec![7; 10_000]);
    }

    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

    #[test]
    fn dropping_cache_of_missing_file_succeeds() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        drop_cached(&dir.path().join("file")).expect("nothing to do");
    }
}
